Feature: Sinks

  A row is delivered to every sink subscribed to one of its labels. Sinks do not wait for
  each other.

  Background:
    Given a pots component with the labels created, updated and deleted

  Rule: Each sink receives the labels it subscribes to

    @rabbitmq
    Scenario: A sink works alongside the broker
      Given a consumer of every label
      And a sink "search" subscribed to "tea.pots.*"
      When the pot "blue" is created
      Then "created" arrives for the pot "blue"
      And the sink "search" accepts "created" for the pot "blue"
      And the row of the pot "blue" is marked published

    Scenario: A sink works without a broker
      Given no broker is configured
      And a sink "search" subscribed to "tea.pots.*"
      When the pot "blue" is created
      Then the sink "search" accepts "created" for the pot "blue"
      And the row of the pot "blue" is marked published

    Scenario: A sink receives only the labels that match its patterns
      Given a sink "search" subscribed to "tea.pots.created tea.pots.deleted"
      And a sink "audit" subscribed to "*"
      When the pot "blue" is created
      And the pot "blue" is transitioned to { "material": "clay" }
      And the pot "blue" is terminated
      Then the sink "audit" accepts "created" for the pot "blue"
      And the sink "audit" accepts "updated" for the pot "blue"
      And the sink "audit" accepts "deleted" for the pot "blue"
      And the sink "search" accepts "created" for the pot "blue"
      And the sink "search" accepts "deleted" for the pot "blue"
      And every row is marked published
      And no sink accepts anything else

    Scenario: A sink receives rows left by a crashed writer
      Given 300 rows left by a crashed writer
      And a sink "search" subscribed to "tea.pots.*"
      When the service starts
      Then the sink "search" accepts "created" for each of the 300 pots once
      And every row is marked published

    @rabbitmq
    Scenario: A sink receives rows during a broker outage
      Given the broker is down
      And a sink "search" subscribed to "tea.pots.*"
      When 50 pots are created by 4 tasks
      Then the sink "search" accepts "created" for each of the 50 pots once
      And every row is unpublished, with only "amqp/created amqp/updated amqp/deleted" outstanding

    # Only MongoDB has servers without transactions.
    @mongodb @own-servers
    Scenario: On a standalone server, a write waits for all sinks
      Given a standalone MongoDB
      And a consumer of every label
      And a sink "search" subscribed to "tea.pots.*"
      When the pot "blue" is created
      Then the sink "search" has accepted "created" for the pot "blue"
      And "created" arrives for the pot "blue"

  Rule: Failures are isolated

    @serial
    Scenario Outline: A sink that <fault> does not delay other sinks
      Given a consumer of every label
      And a sink "good" subscribed to "tea.pots.*"
      And a sink "bad" subscribed to "tea.pots.*", which <fault>
      And the sink "bad" retries forever
      And a sink "picky" subscribed to "tea.pots.updated"
      When 1000 pots are created by 8 tasks
      Then the sink "good" accepts "created" for each of the 1000 pots once
      And every row is unpublished, with only "bad/created bad/updated bad/deleted" outstanding
      And the sink "bad" has accepted nothing
      When the sink "bad" recovers
      Then the sink "bad" accepts "created" for each of the 1000 pots once
      And "created" arrives exactly once for each of the 1000 pots
      And no sink accepts anything else

      Examples:
        | fault     |
        | fails     |
        | panics    |
        | hangs     |
        | rejects   |
        | throttles |

    Scenario Outline: A message that the sink <fault> does not delay other messages
      Given a sink "bad" subscribed to "tea.pots.*", which <fault> the pot "pot-37"
      And the sink "bad" retries forever
      When 300 pots are created by 8 tasks
      Then the sink "bad" accepts "created" for each of the 300 pots once, except "pot-37"
      And only the row of the pot "pot-37" is not marked published
      When the sink "bad" recovers
      Then the sink "bad" accepts "created" for the pot "pot-37"
      And every row is marked published
      And no sink accepts anything else

      Examples:
        | fault    |
        | fails on |
        | rejects  |
        | hangs on |

  @concurrent-relays
  Rule: Instances share the deliveries to a sink

    Scenario: Each row reaches the sink once
      Given a heartbeat interval of 2 s
      And a sink "search" subscribed to "tea.pots.*"
      When 2 instances start concurrently
      And the instances share the lanes
      And a crashed writer leaves 300 rows
      And each instance creates 40 pots
      Then the sink "search" accepts "created" for 380 pots once
      And every row is marked published

    Scenario: An instance without the sink leaves its deliveries to instances that have it
      Given a heartbeat interval of 2 s
      And the service is running
      And a sink "search" subscribed to "tea.pots.*"
      When another instance starts
      And every lane has an owner
      And 50 pots are created by 4 tasks
      And a crashed writer leaves 20 rows
      Then the sink "search" accepts "created" for 70 pots once
      And every row is marked published

  Rule: Invalid sink configuration is rejected at startup

    @rabbitmq
    Scenario Outline: <case> is rejected
      Given a sink "<name>" subscribed to "<patterns>"
      And a sink "search" subscribed to "tea.pots.*"
      When the service starts, expecting an error
      Then the error contains: <error>

      Examples:
        | case                            | name    | patterns   | error                                        |
        | The reserved name of the broker | amqp    | tea.pots.* | this name is reserved for the AMQP sink      |
        | A name with a slash             | a/b     | tea.pots.* | expected 1 to 100 letters, digits or . _ - @ |
        | A duplicate name                | search  | tea.pots.* | duplicate sink name                          |
        | A pattern that matches no label | reports | tea.cups.* | expected a pattern for the events of         |
        | An empty pattern list           | reports |            | expected at least one event pattern          |

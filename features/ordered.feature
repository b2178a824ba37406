Feature: Ordered sinks

  An ordered sink receives rows in commit order, starting with the oldest retained row. One
  instance delivers to it at a time.

  Background:
    Given a pots component with the labels created, updated and deleted

  Rule: A new ordered sink starts with the retained rows

    Scenario: Rows that were already published are backfilled
      Given a consumer of every label
      And a sink "warehouse" subscribed to "tea.pots.*"
      And the sink "warehouse" uses commit order
      When the sink "warehouse" is removed from the configuration
      And the service starts
      And 50 pots are created by 4 tasks
      Then every row is marked published
      When the sink "warehouse" is restored on a new instance
      Then the sink "warehouse" accepts "created" for each of the 50 pots once
      And every row is marked published
      And no sink accepts anything else

    Scenario: Rows left by a crashed writer are delivered
      Given no broker is configured
      And 300 rows left by a crashed writer
      And a sink "warehouse" subscribed to "tea.pots.*"
      And the sink "warehouse" uses commit order
      When the service starts
      Then the sink "warehouse" accepts "created" for each of the 300 pots once
      And every row is marked published

    Scenario: An ordered sink that starts now skips existing rows
      Given 20 rows left by a crashed writer
      And a sink "warehouse" subscribed to "tea.pots.*"
      And the sink "warehouse" uses commit order and skips the backlog
      When the service starts
      Then every row is marked published
      And the sink "warehouse" has accepted nothing
      When the pot "blue" is created
      Then the sink "warehouse" accepts "created" for the pot "blue"
      And no sink accepts anything else

  Rule: An ordered sink resumes from its last position

    Scenario: It resumes after a deployment that did not include it
      Given a consumer of every label
      And a sink "warehouse" subscribed to "tea.pots.*"
      And the sink "warehouse" uses commit order
      When the pot "blue" is created
      Then the sink "warehouse" accepts "created" for the pot "blue"
      And every row is marked published
      When the service is shut down
      And the sink "warehouse" is removed from the configuration
      And the service starts again
      And the pot "green" is created
      Then "created" arrives for the pot "green"
      When the sink "warehouse" is restored on a new instance
      Then the sink "warehouse" accepts "created" for the pot "green"
      And every row is marked published
      And no sink accepts anything else

    @concurrent-relays
    Scenario: It resumes on another instance
      Given a heartbeat interval of 2 s
      And a consumer of every label
      And a sink "warehouse" subscribed to "tea.pots.created"
      And the sink "warehouse" uses commit order
      When 2 instances start concurrently
      And the instances share the lanes
      And each instance creates 20 pots
      Then the sink "warehouse" accepts "created" for 40 pots once
      When one instance is shut down
      And a crashed writer leaves 20 rows
      Then the sink "warehouse" accepts "created" for 60 pots once

  Rule: A rejected message does not block later messages

    Scenario: A rejected message is dead-lettered without a retry
      Given a sink "warehouse" subscribed to "tea.pots.created", which rejects the pot "pot-37"
      And the sink "warehouse" uses commit order
      When 300 pots are created by 8 tasks
      Then the sink "warehouse" accepts "created" for each of the 300 pots once, except "pot-37"
      And the delivery of "created" for the pot "pot-37" to "warehouse" is dead after 1 attempt
      And every row is marked published
      And the dead-lettered row does not expire

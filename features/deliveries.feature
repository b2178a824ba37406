Feature: Retries and dead letters

  A failed delivery is retried on its own schedule. When its attempts are exhausted, it is
  dead-lettered and its row is retained.

  Background:
    Given a pots component with the labels created, updated and deleted

  Rule: Each failed delivery is retried independently

    Scenario: A delivery is retried until it succeeds
      Given a consumer of every label
      And a sink "bad" subscribed to "tea.pots.*", which fails on the pot "pot-37"
      And the sink "bad" allows 10000 attempts
      When 300 pots are created by 8 tasks
      Then the sink "bad" accepts "created" for each of the 300 pots once, except "pot-37"
      And the delivery of "created" for the pot "pot-37" to "bad" is retrying
      And only the row of the pot "pot-37" is not marked published
      And the row has only "bad/created" outstanding
      When the sink "bad" recovers
      Then the sink "bad" accepts "created" for the pot "pot-37"
      And every row is marked published
      And no delivery is retrying or dead
      And no sink accepts anything else

    Scenario Outline: A message that the sink <fault> is dead-lettered after 3 attempts
      Given a consumer of every label
      And a sink "bad" subscribed to "tea.pots.created", which <fault> the pot "pot-37"
      And the sink "bad" allows 3 attempts
      When 300 pots are created by 8 tasks
      Then the sink "bad" accepts "created" for each of the 300 pots once, except "pot-37"
      And the delivery of "created" for the pot "pot-37" to "bad" is dead after 3 attempts
      And every row is marked published
      And the dead-lettered row does not expire
      When the sink "bad" recovers
      Then no sink accepts anything else

      Examples:
        | fault     |
        | fails on  |
        | hangs on  |
        | panics on |

    Scenario: A rejected message is dead-lettered without a retry
      Given a sink "bad" subscribed to "tea.pots.created", which rejects the pot "pot-37"
      When 300 pots are created by 8 tasks
      Then the sink "bad" accepts "created" for each of the 300 pots once, except "pot-37"
      And the delivery of "created" for the pot "pot-37" to "bad" is dead after 1 attempt
      And every row is marked published
      And the dead-lettered row does not expire

    Scenario: A sink outage does not use up attempts
      Given a sink "bad" subscribed to "tea.pots.created", which is unavailable
      And the sink "bad" allows 2 attempts
      When 50 pots are created by 4 tasks
      Then every row is unpublished, with only "bad/created" outstanding
      And no delivery is retrying or dead
      When the sink "bad" recovers
      Then the sink "bad" accepts "created" for each of the 50 pots once
      And every row is marked published

    Scenario: Retries continue after a restart
      Given a sink "bad" subscribed to "tea.pots.created", which fails on the pot "blue"
      And the sink "bad" allows 10000 attempts
      When the pot "blue" is created
      Then the delivery of "created" for the pot "blue" to "bad" is retrying
      When the service is shut down
      And the sink "bad" recovers
      And the service starts again
      Then the sink "bad" accepts "created" for the pot "blue"
      And every row is marked published
      And no delivery is retrying or dead

    Scenario: Retries continue after the policy changes to retry forever
      Given a sink "bad" subscribed to "tea.pots.created", which fails on the pot "blue"
      And the sink "bad" allows 10000 attempts
      When the pot "blue" is created
      Then the delivery of "created" for the pot "blue" to "bad" is retrying
      When the service is shut down
      And the sink "bad" recovers
      And the sink "bad" retries forever
      And the service starts again
      Then the sink "bad" accepts "created" for the pot "blue"
      And every row is marked published
      And no delivery is retrying or dead

    Scenario: A retry interrupted by a crash is resumed by the next instance
      Given a sink "bad" subscribed to "tea.pots.created", which fails on the pot "blue"
      And the sink "bad" allows 10000 attempts
      When the pot "blue" is created
      Then the delivery of "created" for the pot "blue" to "bad" is retrying
      When the service is shut down
      And the sink "bad" recovers
      And a crashed instance has postponed the retry
      And the service starts again
      Then the sink "bad" accepts "created" for the pot "blue"
      And no delivery is retrying or dead

  Rule: Deliveries stay outstanding while no instance serves the sink

    Scenario: A sink receives the rows committed while it was not deployed
      Given a consumer of every label
      And a sink "search" subscribed to "tea.pots.*"
      And the service is running
      When the service is shut down
      And the sink "search" is removed from the configuration
      And the service starts again
      And 50 pots are created by 4 tasks
      Then every row is unpublished, with only "search/created search/updated search/deleted" outstanding
      When the sink "search" is restored on a new instance
      Then the sink "search" accepts "created" for each of the 50 pots once
      And every row is marked published

    Scenario: A label removed from a handler holds rows until the sink is narrowed
      Given a consumer of every label
      And a handler "search" subscribed to "tea.pots.*"
      And the service is running
      When the service is shut down
      And the sink "search" is reconfigured to subscribe only to "tea.pots.deleted"
      And the service starts again
      And 20 pots are created by 4 tasks
      Then every row is unpublished, with only "search/created search/updated" outstanding
      When the sink "search" is narrowed
      Then every row is marked published
      And the sink "search" has accepted nothing

    Scenario: A sink without commit or audit order cannot start now
      Given a sink "late" subscribed to "tea.pots.*", which skips the backlog
      When the service starts, expecting an error
      Then the error contains: only a sink with commit or audit order can start now

  Rule: A sink can request a pause

    @concurrent-relays
    Scenario: A pause applies to all instances, including new ones, until the sink is resumed
      Given a heartbeat interval of 2 s
      And a consumer of every label
      And a sink "bad" subscribed to "tea.pots.created", which requests a pause
      When 2 instances start concurrently
      And the instances share the lanes
      And each instance creates 20 pots
      Then the sink "bad" is paused by the circuit "closed-for-tea"
      And no route other than "bad/created" is outstanding
      When the sink "bad" recovers
      And another instance starts
      And a crashed writer leaves 20 rows
      Then the sink "bad" has accepted nothing
      When the sink "bad" is resumed
      Then the sink "bad" accepts "created" for 60 pots once
      And every row is marked published

  Rule: In-process handlers are sinks

    Scenario: A failing handler does not delay other handlers
      Given a consumer of every label
      And a handler "billing" subscribed to "tea.pots.created"
      And a handler "search" subscribed to "tea.pots.*", which fails on the pot "pot-37"
      And a handler "mailing" subscribed to "tea.pots.created", which hangs on the pot "pot-38"
      When 100 pots are created by 8 tasks
      Then the sink "billing" accepts "created" for each of the 100 pots once
      And the sink "search" accepts "created" for each of the 100 pots once, except "pot-37"
      And the sink "mailing" accepts "created" for each of the 100 pots once, except "pot-38"
      And the delivery of "created" for the pot "pot-37" to "search" is retrying
      And the delivery of "created" for the pot "pot-38" to "mailing" is retrying
      And no sink accepts anything else

    Scenario: A message is dead-lettered after its handler panics ten times
      Given a handler "billing" subscribed to "tea.pots.created", which panics on the pot "blue"
      When the pot "blue" is created
      Then the delivery of "created" for the pot "blue" to "billing" is retrying
      When the delivery has failed nine times
      Then the delivery of "created" for the pot "blue" to "billing" is dead after 10 attempts
      And every row is marked published

    Scenario: Handlers for different labels can share a name
      Given a handler "billing" subscribed to "tea.pots.created"
      And a handler "billing" subscribed to "tea.pots.deleted"
      When the pot "blue" is created
      And the pot "blue" is terminated
      Then the sink "billing" accepts "created" for the pot "blue"
      And the sink "billing" accepts "deleted" for the pot "blue"
      And no sink accepts anything else

    Scenario: Two handlers with the same name and label are rejected
      Given a handler "billing" subscribed to "tea.pots.created"
      And a handler "billing" subscribed to "tea.pots.*"
      When the service starts, expecting an error
      Then the error contains: of another handler with the same name

    Scenario: Deliveries to a removed handler are dead-lettered after the grace period
      Given a consumer of every label
      And a consumer grace period of 10 s
      And a handler "billing" subscribed to "tea.pots.created"
      And the service is running
      When the service is shut down
      And the sink "billing" is removed from the configuration
      And the service starts again
      And 20 pots are created by 4 tasks
      Then every row is unpublished, with only "billing/created" outstanding
      And every row is marked published
      And 20 dead letters of "created" for "billing" are retained
      When the service is shut down
      And the sink "billing" is restored on a new instance
      And the pot "blue" is created
      Then the sink "billing" accepts "created" for the pot "blue"
      And no sink accepts anything else

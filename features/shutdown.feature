Feature: Shutdown
  A graceful shutdown drains in-flight deliveries, reports any that did not finish, and loses no
  events.

  Background:
    Given a pots component with the label created
    And a consumer of every label

  # Only the commit hook puts a row in flight by the time its write returns.
  @mongodb
  Scenario: In-flight rows are delivered and marked published
    # The writer's lease on a row is two intervals, and must outlast the row's time in the queue.
    Given a poll interval of 2000 ms
    When 200 pots are created by 8 tasks
    And the service is shut down
    Then the shutdown report is empty
    And every row is already marked published
    And "created" has arrived exactly once for each of the 200 pots

  @sql
  Scenario: A shutdown under load neither loses nor repeats events
    When 200 pots are created by 8 tasks
    And the service is shut down
    Then the shutdown report is empty
    When the service starts again
    Then "created" arrives exactly once for each of the 200 pots

  @rabbitmq
  Scenario: Rows written during a broker outage are delivered after a restart
    Given the service is running
    And the broker is down
    When 3 pots are created by 1 task
    And the service is shut down
    Then nothing has arrived
    When the broker recovers
    And the service starts again
    Then "created" arrives exactly once for each of the 3 pots

  @rabbitmq
  Scenario: An unresponsive broker delays shutdown only until the timeout
    Given a shutdown timeout of 500 ms
    And a poll interval of 2000 ms
    When the pot "first" is created
    Then "created" arrives for the pot "first"
    And every row is marked published
    When 3 new pots are in flight to a broker that does not respond
    And the service is shut down
    Then the shutdown report has 3 rows in flight
    When the broker recovers
    And the service starts again
    Then "created" arrives at least once for each of the 3 pots
    And every row is marked published

  Scenario: A row written after shutdown is published by the next instance
    Given the service is running
    When the service is shut down
    And the pot "blue" is created
    Then nothing has arrived
    When the service starts again
    Then "created" arrives for the pot "blue"

  @rabbitmq
  Scenario: A second shutdown returns the same report
    Given a shutdown timeout of 500 ms
    And a poll interval of 2000 ms
    When the pot "first" is created
    Then "created" arrives for the pot "first"
    And every row is marked published
    When 3 new pots are in flight to a broker that does not respond
    And the service is shut down
    And the service is shut down
    Then the shutdown report has 3 rows in flight

  Scenario: Dropping a service without a shutdown loses no events
    When 200 pots are created by 8 tasks
    And the service is dropped
    And the service starts again
    Then "created" arrives at least once for each of the 200 pots
    And every row is marked published

  # Labels apply only to entity changes.
  @mongodb @rabbitmq
  Scenario: A label that failed to render is retried after a restart
    Given a label "priced" whose payload fails
    When the pot "blue" is created
    Then "created" arrives for the pot "blue"
    And the row of the pot "blue" has only amqp/priced outstanding
    When the service is shut down
    Then the shutdown report is empty
    When "priced" can be rendered
    And the service starts again
    Then "priced" arrives for the pot "blue"
    And the row of the pot "blue" is marked published
    And nothing else arrives

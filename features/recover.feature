Feature: Recovery
  The pump finds unpublished rows in the database and delivers them, regardless of which process
  wrote them. Malformed rows do not block it.

  Background:
    Given a pots component with the labels created, updated and deleted
    And a consumer of every label

  Rule: A row left by a crashed writer is published once it is due

    Scenario: A row is not published before it is due
      Given a crashed writer's row for the pot "late", due in 1500 ms
      And a crashed writer's row for the pot "early", overdue by 1000 ms
      When the service starts
      Then "created" arrives for the pot "early"
      And "created" arrives for the pot "late", not before it was due
      And every row is marked published
      And nothing else arrives

    # Only an entity change can have several labels.
    @mongodb @rabbitmq
    Scenario: Only outstanding routes are delivered
      Given a label "sync"
      And a crashed writer's row for the pot "blue", with only "amqp/sync" outstanding
      When the service starts
      Then "sync" arrives for the pot "blue"
      And the row of the pot "blue" is marked published
      And nothing else arrives

    @sql
    Scenario: Only outstanding sinks receive a row
      Given a sink "search" subscribed to "tea.pots.*"
      And a crashed writer's row for the pot "blue", with only "search/created" outstanding
      When the service starts
      Then the sink "search" accepts "created" for the pot "blue"
      And the row of the pot "blue" is marked published
      And nothing else arrives

    Scenario: A backlog larger than a batch drains in one poll
      Given a manually triggered pump
      And a batch size of 7 rows
      And the service is running
      And 100 rows left by a crashed writer
      When the pump runs
      Then every row is already marked published
      And "created" has arrived exactly once for each of the 100 pots

  Rule: Rows from other writers are parsed leniently and their fields are preserved

    Scenario Outline: A row whose "<field>" is <value>
      Given a crashed writer's row for the pot "blue", with "<field>" as <value>
      When the service starts
      Then "created" arrives for the pot "blue"
      And the row of the pot "blue" is marked published
      And the row still has "<field>" as <value>

      Examples:
        | field | value                              |
        | _id   | "anything at all"                  |
        | _id   | "0190163d8694739b8f0c1d3a9d2b6c11" |

      # A table has fixed columns and types.
      @mongodb
      Examples:
        | field   | value                                               |
        | _id     | { "$oid": "65f0a1b2c3d4e5f6a7b8c9d0" }              |
        | _id     | { "$uuid": "0190163d-8694-739b-8f0c-1d3a9d2b6c11" } |
        | _id     | { "$uuid": "7f0ad8b9-1f4c-4c43-9c52-3f0c3c1e9d11" } |
        | lane    | { "$numberLong": "5" }                              |
        | lane    | { "$numberDouble": "5.0" }                          |
        | lane    | { "$numberDecimal": "5" }                           |
        | pending | { "$numberInt": "5" }                               |
        | pending | { "$numberDouble": "1700000000000.0" }              |
        | pending | { "$numberDecimal": "1700000000000" }               |
        | tenant  | { "name": "the tea house", "since": 1848 }          |
        | event   | { "state": { "_id": "blue" } }                      |

    # A table cannot hold these values.
    @mongodb
    Scenario Outline: A malformed row <defect> is left unchanged and delays no other row
      Given a crashed writer's row for the pot "broken", with "<field>" as <value>
      And a crashed writer's row for the pot "whole"
      When the service starts
      And the pump runs
      Then "created" arrives for the pot "whole"
      And the row of the pot "broken" is unchanged
      And nothing else arrives

      Examples:
        | defect                        | field        | value              |
        | with a numeric id             | _id          | 7                  |
        | without an event              | event        | null               |
        | without a state               | event        | { "origin": null } |
        | with a string as its state    | event.state  | "blue"             |
        | with a numeric origin         | event.origin | 1                  |
        | with a lane out of range      | lane         | 128                |
        | with a negative lane          | lane         | -1                 |
        | with a fractional lane        | lane         | 1.5                |
        | with a string as its lane     | lane         | "5"                |
        | without a due time            | pending      | null               |
        | with a string as its due time | pending      | "tomorrow"         |
        | with a number as a delivery   | deliveries   | [1]                |

    @sql
    Scenario Outline: A row with <defect> is left unchanged and delays no other row
      Given a plain INSERT for the pot "broken", with <columns>
      And a plain INSERT for the pot "whole"
      When the service starts
      And the pump runs
      Then "created" arrives for the pot "whole"
      And the row of the pot "broken" is unchanged
      And nothing else arrives

      Examples:
        | defect                 | columns                                       |
        | a wrong digest         | digest = 'abcd'                               |
        | a number as a delivery | state = 1 and delivery = '{"deliveries":[1]}' |

    @sql
    Scenario: The table rejects invalid values
      When a plain INSERT for the pot "blue", with payload = 'not JSON', expecting an error
      And a plain INSERT for the pot "blue", with headers = 'not JSON', expecting an error
      And a plain INSERT for the pot "blue", with name = NULL, expecting an error
      And a plain INSERT for the pot "blue", with name = '', expecting an error
      And a plain INSERT for the pot "blue", with name = 'a/b', expecting an error
      And a plain INSERT for the pot "blue", with headers = '[1]', expecting an error
      And a plain INSERT for the pot "blue", with event_id = '', expecting an error
      And a plain INSERT for the pot "blue", with lane = 128, expecting an error
      And a plain INSERT for the pot "blue", with lane = -1, expecting an error
      And a plain INSERT for the pot "blue", with not_before = 'tomorrow', expecting an error
      Then there are 0 rows

    # A table cannot hold such an id.
    @mongodb @rabbitmq
    Scenario: A row whose id is too long for AMQP stays outstanding and delays no other row
      Given a crashed writer's row for the pot "wordy", with an id of 256 characters
      And a crashed writer's row for the pot "brief", with an id of 255 characters
      When the service starts
      Then "created" arrives for the pot "brief"
      And the row of the pot "wordy" has only amqp/created outstanding
      And nothing else arrives

    @sql @rabbitmq
    Scenario: The longest id that the table allows fits in an AMQP message
      Given a crashed writer's row for the pot "brief", with an id of 255 characters
      When the service starts
      Then "created" arrives for the pot "brief"

    Scenario: Malformed rows that fill a batch do not starve valid rows
      Given a batch size of 3 rows
      And 30 malformed rows left by a crashed writer
      And a crashed writer's row for the pot "whole"
      When the service starts
      Then "created" arrives for the pot "whole"

  Rule: The pump retries a failed first send

    @rabbitmq
    Scenario: Rows written during a broker outage are delivered after it ends
      Given the service is running
      And the broker is down
      When 20 pots are created by 4 tasks
      And the broker recovers
      Then "created" arrives exactly once for each of the 20 pots

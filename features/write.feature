Feature: Write
  A state change and its events commit atomically. Writes do not wait for the broker, except on a
  standalone MongoDB.

  Background:
    Given a pots component with the labels created, updated and deleted
    And a consumer of every label

  Rule: The event commits with the change

    Scenario: Creating a pot stores it and publishes its event
      When the pot "blue" is created with { "material": "clay" } and the input { "by": "ann" }
      Then the pot "blue" is stored as { "_id": "blue", "material": "clay", "_version": 1 }
      And "created" arrives as { "_id": "blue", "material": "clay", "_version": 1 }
      And the row of the pot "blue" is marked published
      And nothing else arrives

    # The document format and the gap are specific to MongoDB.
    @mongodb @rabbitmq
    Scenario: A new row has the documented fields
      Given the service is running
      And the broker stops responding
      When the pot "blue" is created with { "material": "clay" } and the input { "by": "ann" }
      Then the row of the pot "blue" has the fields _id, lane, published, pending and event
      And its id is a UUID of version 7
      And its lane is an integer from 0 to 127
      And it is due three intervals after it was written
      And its event is { "origin": null, "state": { "_id": "blue", "material": "clay", "_version": 1 }, "trailers": null, "input": { "by": "ann" } }

    @sql
    Scenario: A new row has the documented columns
      Given a manually triggered pump
      And delivery is deferred to the pump
      When the pot "blue" is created with { "material": "clay" }
      Then the row satisfies:
        | state = 0          |
        | headers IS NULL    |
        | not_before IS NULL |
        | digest IS NULL     |
        | seq IS NULL        |
        | delivery IS NULL   |
        | done_at IS NULL    |
      And its id is a UUID of version 7
      And its lane is an integer from 0 to 127
      And it is due when it was written
      And its event is { "name": "created", "key": "blue", "payload": { "_id": "blue", "material": "clay", "_version": 1 } }

    Scenario Outline: A failed transaction stores and publishes nothing
      When a transaction creates the pot "blue" and then <ends>
      Then the error contains: <error>
      And the pot "blue" is not stored
      And there are 0 rows
      And nothing else arrives
      And the service shuts down with an empty report

      Examples:
        | ends                    | error               |
        | returns an error        | out of clay         |
        | violates a unique index | duplicate key       |
        | panics                  | the pot was dropped |

    Scenario: A panicking transaction releases its locks
      When a transaction creates the pot "blue" and then panics
      And the pot "blue" is created
      Then "created" arrives for the pot "blue"
      And there is 1 row

    Scenario: A transaction may emit several events
      When a transaction creates the pots "blue" and "green"
      Then "created" arrives for the pot "blue"
      And "created" arrives for the pot "green"
      And there are 2 rows

    Scenario: A retried transaction writes its row once
      Given the pot "blue" is stored as { "temperature": 0 }
      When 5 concurrent transactions each add 1 to the temperature of the pot "blue"
      Then the pot "blue" is stored as { "_id": "blue", "temperature": 5 }
      And there are 5 rows
      And "updated" arrives 5 times in total

    # On SQL stores, the caller publishes with `nudge`.
    Scenario: A caller-managed transaction publishes its row after the commit
      When a caller-managed transaction creates the pot "blue", commits and publishes
      Then "created" arrives for the pot "blue"
      And nothing else arrives

    Scenario: A row from a caller-managed transaction is delivered without a call to publish
      When a caller-managed transaction creates the pot "blue" and commits
      Then "created" arrives for the pot "blue"

    Scenario: An aborted caller-managed transaction publishes nothing
      When a caller-managed transaction creates the pot "blue" and aborts
      Then there are 0 rows
      And nothing else arrives

    @sql
    Scenario: A nudge before the commit neither publishes nor loses the row
      When a transaction creates the pot "blue", nudges the relay and then aborts
      And a transaction creates the pot "green", nudges the relay and then commits
      Then "created" arrives for the pot "green"
      And there is 1 row
      And nothing else arrives

  Rule: Writes with an explicit row id are idempotent

    Scenario: Writing the same event twice stores one row
      When the event { "_id": "blue", "of": { "a": 1, "b": 2 } } is written with the id "first"
      And the event { "of": { "b": 2, "a": 1 }, "_id": "blue" } is written with the id "first"
      Then "created" arrives for the pot "blue"
      And there is 1 row
      And nothing else arrives

    Scenario: Writing an event again after publication does not publish it again
      When the event { "_id": "blue" } is written with the id "first"
      Then the row of the pot "blue" is marked published
      When the event { "_id": "blue" } is written with the id "first"
      Then "created" arrives for the pot "blue"
      And there is 1 row
      And nothing else arrives

    Scenario: A different event with the same id is rejected
      When the event { "_id": "blue" } is written with the id "first"
      And the event { "_id": "green" } is written with the id "first", expecting an error
      Then the error contains: row first already exists in
      And "created" arrives for the pot "blue"
      And there is 1 row
      And nothing else arrives

    Scenario: A transaction can continue after an id conflict
      When the event { "_id": "blue" } is written with the id "first"
      And a transaction gets a conflict on the id "first", then writes { "_id": "green" } with a generated id
      Then "created" arrives for the pot "blue"
      And "created" arrives for the pot "green"
      And there are 2 rows

    Scenario: Concurrent writes of the same event store one row
      When the event { "_id": "blue" } is written with the id "first" by 8 tasks
      Then "created" arrives for the pot "blue"
      And there is 1 row
      And nothing else arrives

  Rule: An event can be scheduled

    Scenario: A scheduled event is published when it is due
      When the event { "_id": "blue" } is scheduled with a delay of 2000 ms
      And the pot "green" is created
      Then "created" arrives for the pot "green"
      And "created" arrives for the pot "blue", not before it was due
      And the row of the pot "blue" is marked published

    # Only MongoDB has servers without transactions.
    @mongodb @own-servers
    Scenario: A standalone server rejects scheduled events
      Given a standalone MongoDB
      When the event { "_id": "blue" } is scheduled with a delay of 2000 ms, expecting an error
      Then the error contains: stores no rows, so events cannot be scheduled
      And nothing else arrives

  # SQL stores have no entity operations.
  @mongodb
  Rule: Entity operations emit their events automatically

    Background:
      Given a label "changed" whose payload is the whole event

    Scenario: Create
      When the pot "blue" is created with { "material": "clay" } and the input { "by": "ann" }
      Then "changed" arrives as { "origin": null, "state": { "_id": "blue", "material": "clay", "_version": 1 }, "trailers": null, "input": { "by": "ann" } }

    Scenario: Transit
      Given the pot "blue" is stored as { "temperature": 20, "_version": 7 }
      When the pot "blue" is transitioned to { "temperature": 100 } with the input { "by": "ann" }
      Then "changed" arrives as { "origin": { "_id": "blue", "temperature": 20, "_version": 7 }, "state": { "_id": "blue", "temperature": 100, "_version": 8 }, "trailers": {}, "input": { "by": "ann" } }

    Scenario: Trailers reach the labels and are never stored in the entity
      Given the pot "blue" is stored as { "temperature": 20, "_version": 7 }
      When the pot "blue" is transitioned to { "temperature": 100 } with the trailers { "alarm": "whistle" }
      Then "changed" arrives as { "origin": { "_id": "blue", "temperature": 20, "_version": 7 }, "state": { "_id": "blue", "temperature": 100, "_version": 8 }, "trailers": { "alarm": "whistle" }, "input": null }
      And the pot "blue" is stored as { "_id": "blue", "temperature": 100, "_version": 8 }

    Scenario: Trailers reach the labels when the row is read back from the database
      Given delivery is deferred to the pump
      And the pot "blue" is stored as { "_version": 7 }
      When the pot "blue" is transitioned to { "lid": true } with the trailers { "alarm": "whistle" }
      Then "changed" arrives as { "origin": { "_id": "blue", "_version": 7 }, "state": { "_id": "blue", "lid": true, "_version": 8 }, "trailers": { "alarm": "whistle" }, "input": null }

    Scenario: Assign carries the state before and after, and no trailers
      Given the pot "blue" is stored as { "temperature": 20, "_version": 7 }
      When the pot "blue" is assigned { "$mul": { "temperature": 5 } } with the input { "by": "ann" }
      Then "changed" arrives as { "origin": { "_id": "blue", "temperature": 20, "_version": 7 }, "state": { "_id": "blue", "temperature": 100, "_version": 8 }, "trailers": null, "input": { "by": "ann" } }
      And the pot "blue" is stored as { "_id": "blue", "temperature": 100, "_version": 8 }

    Scenario: Assign returns the state that the server computed
      Given the pot "blue" is stored as { "temperature": 20, "lid": true, "_version": 7 }
      When the pot "blue" is assigned { "$mul": { "temperature": 5 } }
      Then the operation returned { "_id": "blue", "temperature": 100, "lid": true, "_version": 8 }
      And the pot "blue" is stored as { "_id": "blue", "temperature": 100, "lid": true, "_version": 8 }

    Scenario: Terminate marks the pot deleted and keeps it
      Given the pot "blue" is stored as { "temperature": 20, "_version": 7 }
      When the pot "blue" is terminated
      Then the pot "blue" is stored with a date as "_deleted"
      And "deleted" arrives for the pot "blue"

    Scenario: A pot with "_deleted" set to false can be terminated
      Given the pot "blue" is stored as { "_deleted": false, "_version": 7 }
      When the pot "blue" is terminated
      Then the pot "blue" is stored with a date as "_deleted"
      And "deleted" arrives for the pot "blue"

    Scenario Outline: Concurrent changes are all applied, each with one event
      Given the pot "blue" is stored as { "temperature": 0, "_version": 1 }
      When 10 concurrent tasks each add 1 to the temperature of the pot "blue" by <change>
      Then the pot "blue" is stored as { "_id": "blue", "temperature": 10, "_version": 11 }
      And "changed" arrives for each version of the pot "blue" from 2 to 11, each based on the previous version

      Examples:
        | change  |
        | transit |
        | assign  |

  Rule: An invalid operation returns an error and has no effect

    # SQL stores have no entity operations.
    @mongodb
    Scenario: Changing a pot that does not exist
      When the pot "blue" is transitioned to { "temperature": 100 }, expecting an error
      Then the error contains: does not exist
      And there are 0 rows

    # SQL stores have no entity operations.
    @mongodb
    Scenario: Terminating a pot twice
      Given the pot "blue" is stored as { "_version": 1 }
      When the pot "blue" is terminated
      And the pot "blue" is terminated, expecting an error
      Then the error contains: does not exist
      And there is 1 row

    # SQL stores have no entity operations.
    @mongodb
    Scenario: A row of more than 16 MB
      Given the pot "huge" is stored with 9 million bytes
      When the pot "huge" is transitioned to { "temperature": 100 }, expecting an error
      Then the error reports the row size and the size limit
      And there are 0 rows
      And the pot "huge" is at version 1

    # SQL stores have no entity operations.
    @mongodb
    Scenario Outline: A value that BSON cannot encode, such as a key with a null character
      Given the pot "blue" is stored as { "_version": 7 }
      When the pot <operation>
      Then the error contains: .pots as BSON:
      And the pot "green" is not stored
      And the pot "blue" is at version 7
      And there are 0 rows

      Examples:
        | operation                                                                                          |
        | "green" is created with { "nul\\u0000": 1 }, expecting an error                                    |
        | "green" is created with { "lid": 1 } and the input { "nul\\u0000": 1 }, expecting an error         |
        | "blue" is transitioned to { "nul\\u0000": 1 }, expecting an error                                  |
        | "blue" is transitioned to { "lid": 1 } with the input { "nul\\u0000": 1 }, expecting an error      |
        | "blue" is transitioned to { "lid": 1 } with the trailers { "nul\\u0000": 1 }, expecting an error   |
        | "blue" is assigned { "$set": { "nul\\u0000": 1 } }, expecting an error                             |
        | "blue" is assigned { "$set": { "lid": 1 } } with the input { "nul\\u0000": 1 }, expecting an error |

    @sql
    Scenario Outline: An <event>
      When an <event> is emitted, expecting an error
      Then the error contains: <error>
      And there are 0 rows

      Examples:
        | event                      | error              |
        | entity change              | named events       |
        | event of 17 MB             | is too large       |
        | event with an invalid name | invalid event name |

  Rule: No operation waits for the broker

    @rabbitmq
    Scenario Outline: A broker that <fault> delays no commit
      Given the broker <fault>
      When the pot "blue" is created
      Then the pot "blue" is stored as { "_id": "blue", "_version": 1 }
      And there is 1 row
      And the row is not marked published
      When the broker recovers
      Then "created" arrives for the pot "blue"
      And every row is marked published

      Examples:
        | fault            |
        | is down          |
        | stops responding |

  Rule: The backlog limit rejects new writes

    @rabbitmq
    Scenario: A write over the limit is rejected, and existing rows are still published
      Given the broker is down
      And a backlog limit of 2 rows
      When the pot "blue" is created
      And the pot "red" is created
      And the pot "green" is created, expecting an error
      Then the error contains: backlog limit of 2 rows reached
      And the pot "green" is not stored
      When the broker recovers
      Then "created" arrives for the pot "blue"
      And "created" arrives for the pot "red"
      And every row is marked published
      And nothing else arrives

  Rule: Redacted fields are removed from the row and the message

    # Only an entity change has a state.
    @mongodb
    Scenario: The entity keeps a redacted field
      Given the field card of the state is redacted
      When the pot "blue" is created with { "card": "4242", "material": "clay" } and the input { "by": "ann" }
      Then the pot "blue" is stored as { "_id": "blue", "card": "4242", "material": "clay", "_version": 1 }
      And "created" arrives as { "_id": "blue", "material": "clay", "_version": 1 }
      And the row of the pot "blue" is marked published
      And its event is { "origin": null, "state": { "_id": "blue", "material": "clay", "_version": 1 }, "trailers": null, "input": { "by": "ann" } }

    @sql
    Scenario: The pot keeps a field that is redacted from the payload
      Given the field card of the payload is redacted
      When the pot "blue" is created with { "card": "4242", "material": "clay" }
      Then the pot "blue" is stored as { "_id": "blue", "card": "4242", "material": "clay", "_version": 1 }
      And "created" arrives as { "_id": "blue", "material": "clay", "_version": 1 }
      And the row of the pot "blue" is marked published
      And its event is { "name": "created", "key": "blue", "payload": { "_id": "blue", "material": "clay", "_version": 1 } }

  Rule: Events are published only if they are consumed

    # Labels apply only to entity changes.
    @mongodb @rabbitmq
    Scenario: Only consumed labels are published
      Given only the label created is consumed
      When the pot "blue" is created
      And the pot "blue" is assigned { "$set": { "temperature": 100 } }
      Then "created" arrives for the pot "blue"
      And every row is marked published
      And nothing else arrives

    # SQL stores never omit rows.
    @mongodb
    Scenario: No outbox is created if no label is consumed
      Given no label is consumed, and there is no broker
      When the pot "blue" is created with { "material": "clay" }
      And the pot "blue" is assigned { "$set": { "temperature": 100 } }
      Then the pot "blue" is stored as { "_id": "blue", "material": "clay", "temperature": 100, "_version": 2 }
      And there is no outbox

    @sql
    Scenario: A row is written even if nothing consumes it
      Given no label is consumed, and there is no broker
      When the pot "blue" is created
      Then there is 1 row
      And nothing else arrives

    @rabbitmq
    Scenario: Consuming an invalid name is an error
      Given only the label creat* is consumed
      When the service starts, expecting an error
      Then the error contains: cannot list "creat*"
      And there is no outbox

  Rule: The outbox is created before the first transaction

    @concurrent-relays
    Scenario: Concurrent startups create the outbox without conflict
      When 8 instances start concurrently
      Then the outbox has its indexes
      And 8 pots are created, one by each instance
      And "created" arrives at least once for each of the 8 pots

  # Only MongoDB has servers without transactions.
  @mongodb @own-servers
  Rule: A standalone server has no transactions, so operations publish their events inline

    Background:
      Given a standalone MongoDB

    Scenario: The event has arrived by the time the operation returns
      When the pot "blue" is created
      Then "created" has arrived for the pot "blue"
      And there is no outbox

    @rabbitmq
    Scenario: The operation waits for the broker
      Given the broker is down
      When the pot "blue" is being created
      And the pot "blue" has been stored
      Then the operation is still pending
      When the broker recovers
      Then the operation completes
      And "created" has arrived for the pot "blue"

    @rabbitmq
    Scenario: The operation fails if the broker stays down
      Given the broker is down
      And a transaction timeout of 300 ms
      When the pot "blue" is created, expecting an error
      Then the error contains: was not published
      And the pot "blue" is stored as { "_id": "blue", "_version": 1 }

    Scenario: An operation that fails publishes nothing
      When a transaction creates the pot "blue" and then returns an error
      Then the error contains: out of clay
      And nothing else arrives

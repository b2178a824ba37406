Feature: Publish
  A committed row is sent immediately under every matching label, then marked published.

  Background:
    Given a pots component with the labels created, updated and deleted
    And a consumer of every label

  Rule: Rows are sent immediately and without duplicates

    Scenario: A committed row does not wait for the pump
      Given a manually triggered pump
      When the pot "blue" is created
      Then "created" arrives for the pot "blue"
      And the row of the pot "blue" is marked published

    @sql
    Scenario: A row from a plain INSERT does not wait for the pump
      Given a manually triggered pump
      And the service is running
      When a plain INSERT for the pot "blue"
      Then "created" arrives for the pot "blue"
      And the row of the pot "blue" is marked published

    Scenario: With deferred delivery, a row waits for the pump
      Given a manually triggered pump
      And delivery is deferred to the pump
      When the pot "blue" is created
      Then nothing has arrived
      When the pump runs
      Then "created" arrives for the pot "blue"
      And the row of the pot "blue" is marked published
      And nothing else arrives

    Scenario: The pump can be woken early
      Given a manually triggered pump
      And delivery is deferred to the pump
      When the pot "blue" is created
      And the pump is woken
      Then "created" arrives for the pot "blue"

    Scenario: Under load each event arrives exactly once
      When 400 pots are created by 8 tasks
      Then "created" arrives exactly once for each of the 400 pots

    @concurrent-relays
    Scenario: Two instances do not publish each other's rows
      Given a poll interval of 2000 ms
      When 2 instances start concurrently
      And each instance creates 40 pots
      Then "created" arrives exactly once for each of the 80 pots

    Scenario: The publication time comes from the server's clock
      When the pot "blue" is created
      Then the row of the pot "blue" is marked published
      And its publication time is between the write and the server's current time

  Rule: A row is published under each label that matches it

    Scenario: Create, update and delete each have a label
      When the pot "blue" is created
      Then "created" arrives for the pot "blue"
      When the pot "blue" is assigned { "$set": { "temperature": 100 } }
      Then "updated" arrives for the pot "blue"
      When the pot "blue" is terminated
      Then "deleted" arrives for the pot "blue"
      And nothing else arrives

    # Labels apply only to entity changes.
    @mongodb
    Scenario: The sync label matches every change
      Given a label "sync"
      When the pot "blue" is created
      Then "sync" arrives for the pot "blue"
      And "created" arrives for the pot "blue"
      When the pot "blue" is terminated
      Then "sync" arrives for the pot "blue"
      And "deleted" arrives for the pot "blue"
      And nothing else arrives

    # Labels apply only to entity changes.
    @mongodb
    Scenario: A custom label has a condition and a payload
      Given a label "boiled" for pots of at least 100 degrees, whose payload is the input
      When the pot "warm" is created with { "temperature": 60 } and the input { "by": "ann" }
      And the pot "hot" is created with { "temperature": 100 } and the input { "by": "bob" }
      Then "boiled" arrives as { "by": "bob" }
      And "created" arrives for the pot "warm"
      And "created" arrives for the pot "hot"
      And nothing else arrives

    # Labels apply only to entity changes.
    @mongodb
    Scenario: A row that matches no label is marked published without sending
      Given a pots component with the label deleted
      When the pot "blue" is created
      Then the row of the pot "blue" is marked published
      And nothing else arrives

    @sql
    Scenario: A row that matches no sink is marked published without sending
      Given no broker is configured
      And a sink "search" subscribed to "tea.pots.deleted"
      When the pot "blue" is created
      Then the row of the pot "blue" is marked published
      And the sink "search" has accepted nothing

  # Labels apply only to entity changes.
  @mongodb
  Rule: A label that fails to render does not delay other labels

    @rabbitmq
    Scenario Outline: A label whose <part> <fault>
      Given a label "priced" whose <part> <fault>
      When the pot "blue" is created
      Then "created" arrives for the pot "blue"
      And the row of the pot "blue" has only amqp/priced outstanding
      And the row is not marked published
      When the pot "green" is created
      Then "created" arrives for the pot "green"
      And nothing else arrives
      When "priced" can be rendered
      Then "priced" arrives for the pot "blue"
      And "priced" arrives for the pot "green"
      And every row is marked published
      And nothing else arrives

      Examples:
        | part      | fault  |
        | payload   | fails  |
        | payload   | panics |
        | condition | fails  |
        | condition | panics |

Feature: Subscribe
  An in-process subscription receives events as they are committed. A slow subscriber never blocks
  writes or delivery.

  Background:
    Given a pots component with the labels created, updated and deleted

  Scenario: A subscription receives only events committed after it starts
    When the pot "white" is created
    And a subscription to "tea.pots.*" starts
    And the pot "blue" is created
    And the pot "blue" is transitioned to { "material": "clay" }
    Then the subscription receives "created" for the pot "blue"
    And the subscription receives "updated" for the pot "blue"

  Scenario: A subscription receives only matching events
    When a subscription to "tea.pots.updated" starts
    And the pot "blue" is created
    And the pot "blue" is transitioned to { "material": "clay" }
    And the pot "green" is created
    And the pot "green" is transitioned to { "material": "clay" }
    Then the subscription receives "updated" for the pot "blue"
    And the subscription receives "updated" for the pot "green"

  Scenario: A subscription receives events from other writers
    When a subscription to "*.created" starts
    And a crashed writer leaves 1 row
    And the pot "blue" is created
    Then the subscription receives the other writer's message
    And the subscription receives "created" for the pot "blue"

  # Only a change stream shows a row as it was inserted.
  @mongodb @rabbitmq
  Scenario: Rows inserted with the matching label already delivered are ignored
    When a subscription to "tea.pots.*" starts
    And a published row is restored for the pot "old"
    And a row is inserted for the pot "partial", with only "amqp/updated" outstanding
    And the pot "blue" is created
    Then the subscription receives "created" for the pot "blue"

  @rabbitmq
  Scenario: A broker outage does not affect subscriptions
    Given the broker is down
    When a subscription to "tea.pots.*" starts
    And the pot "blue" is created
    Then the subscription receives "created" for the pot "blue"

  @serial
  Scenario: A lagging subscriber learns how many messages it missed
    When a subscription to "tea.pots.*" starts
    And a subscription to "tea.pots.*" starts
    And a crashed writer leaves 1500 rows
    Then the second subscription accounts for 1500 messages
    And the first subscription reports 476 missed messages, then receives 1024
    And every row is marked published

  Scenario: A subscription can start after all others have ended
    When a subscription to "tea.pots.*" starts
    And the last subscription ends
    And the pot "white" is created
    And a subscription to "tea.pots.*" starts
    And the pot "blue" is created
    Then the subscription receives "created" for the pot "blue"

  # SQL stores have no change streams.
  @mongodb
  Scenario: A broken change stream is reported as a gap
    When a subscription to "tea.pots.*" starts
    And the database is dropped
    Then the subscription reports a gap
    When the pot "blue" is created
    Then the subscription receives "created" for the pot "blue"

  Scenario: A shutdown ends the subscription
    When a subscription to "tea.pots.*" starts
    And the service is shut down
    Then the subscription is closed

  Scenario: A pattern that matches no label is rejected
    When a subscription to "tea_pots.created" starts, expecting an error
    Then the error contains: did you mean

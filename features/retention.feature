Feature: Retention
  Published rows expire after the retention period. Unpublished rows are never deleted.

  Background:
    Given a pots component with the label created
    And a consumer of every label

  @own-servers
  Scenario: A published row expires, an unpublished one never does
    Given a retention of 1 s
    And a crashed writer's row for the pot "late", due in 3600000 ms
    And a malformed row for the pot "broken"
    And a crashed writer's row for the pot "green"
    When the service starts
    Then "created" arrives for the pot "green"
    And the row of the pot "green" is deleted
    And the row of the pot "late" is unchanged
    And the row of the pot "broken" is unchanged

  # Only an entity change can have several labels.
  @mongodb @rabbitmq @own-servers
  Scenario: A partially delivered row does not expire
    Given a retention of 1 s
    And a label "priced" whose payload fails
    And a crashed writer's row for the pot "green", with only "amqp/created" outstanding
    When the pot "blue" is created
    Then the row of the pot "blue" has only amqp/priced outstanding
    And the row of the pot "green" is deleted
    And the row of the pot "blue" has only amqp/priced outstanding

  @sql
  Scenario: A row that only some sinks have received does not expire
    Given a retention of 1 s
    And a sink "bad" subscribed to "tea.pots.*", which fails on the pot "blue"
    When the pot "blue" is created
    Then the row of the pot "blue" has only bad/created outstanding
    When the pot "green" is created
    Then the row of the pot "green" is deleted
    And the row of the pot "blue" has only bad/created outstanding

  Scenario: Rows can be kept forever
    Given a retention of forever
    When the pot "blue" is created
    Then the row of the pot "blue" is marked published
    And rows never expire

  Scenario Outline: A retention changed from <before> to <after> is applied at the next start
    Given a retention of <before>
    And the service is running
    When the service is shut down
    And the service starts again with a retention of <after>
    Then rows <expire>

    Examples:
      | before  | after   | expire                           |
      | 86400 s | 60 s    | expire 60 s after publication    |
      | 60 s    | 86400 s | expire 86400 s after publication |
      | 60 s    | 60 s    | expire 60 s after publication    |
      | forever | 60 s    | expire 60 s after publication    |
      | 60 s    | forever | never expire                     |
      | forever | forever | never expire                     |

Feature: Lane assignment

  The instances of a component divide the lanes among themselves through the database. An instance
  that cannot confirm its lease owns no lanes.

  Background:
    Given a pots component with the labels created, updated and deleted
    And a heartbeat interval of 2 s
    And a consumer of every label

  Rule: Every lane has one owner

    Scenario: A single instance owns all lanes
      Given 300 rows left by a crashed writer
      When the service starts
      Then "created" arrives exactly once for each of the 300 pots

    @concurrent-relays
    Scenario: Several instances share the lanes without duplicates
      Given 300 rows left by a crashed writer
      When 3 instances start concurrently
      Then "created" arrives exactly once for each of the 300 pots

    @concurrent-relays
    Scenario: The lanes of a stopped instance are reassigned
      When 2 instances start concurrently
      And the instances share the lanes
      And one instance is shut down
      And a crashed writer leaves 300 rows
      Then "created" arrives exactly once for each of the 300 pots

  # Needs the commit hook. On SQL stores, only the owner of a lane sends its rows.
  @mongodb
  Rule: An instance works before it owns any lanes

    Scenario: An instance without lanes publishes the rows it writes
      Given a crashed instance whose lease has not expired
      And a poll interval of 5000 ms
      And the service is running
      When 20 pots are created by 4 tasks
      Then "created" arrives exactly once for each of the 20 pots
      And every row is marked published

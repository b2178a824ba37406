//! Reads the issues that `status` reports, and follows their remedies.

use test_support::Fixture;

/// Runs the first command in `remedy`, as a shell would.
pub(super) async fn run_remedy(fixture: &Fixture, remedy: &str) {
    let command = remedy.split('`').nth(1).expect(remedy);
    let mut args = Vec::new();
    for (index, part) in command.split('\'').enumerate() {
        if index % 2 == 0 {
            args.extend(part.split_whitespace());
        } else {
            args.push(part);
        }
    }
    fixture.run(&args[1..]).await;
}

//! Explains a failed server selection.
//!
//! The driver's error has only a message, which ends with each server's state and last error. The
//! same facts are typed only in monitoring events, which a service's own client does not send us.

use crate::error::old_certificate_remedy;

/// The states of a server that answers as a member of an initiated replica set.
const MEMBER_STATES: [&str; 4] = [
    "Type: RsPrimary",
    "Type: RsSecondary",
    "Type: RsArbiter",
    "Type: RsOther",
];

/// Returns the problem, its remedy and then the driver's report, so that truncation spares the
/// remedy. `general_remedy` is used unless `message` shows a known mistake.
pub fn describe(message: &str, general_remedy: Option<&str>) -> String {
    let problem = if message.contains("Type: RsSecondary") {
        "cannot reach MongoDB's primary"
    } else {
        "cannot reach MongoDB"
    };

    let report = driver_report(message);
    match specific_remedy(message).or(general_remedy) {
        Some(remedy) => format!("{problem}; {remedy}; the driver reports {report}"),
        None => format!("{problem}; the driver reports {report}"),
    }
}

fn specific_remedy(message: &str) -> Option<&'static str> {
    if MEMBER_STATES.iter().any(|state| message.contains(state)) {
        // A member answers, so the connection string is right.
        None
    } else if message.contains("Type: RsGhost") {
        // A ghost runs with `--replSet`, but has no replica set configuration.
        Some("its replica set is not initiated; if it is new, run rs.initiate() in mongosh")
    } else if message.contains("Set Name: ") && !message.contains("Servers: ") {
        // The driver drops each server that reports another replica set name, or none.
        Some(
            "no server in the connection string belongs to the replica set that it names; correct \
             `replicaSet`, or start mongod with that name as --replSet",
        )
    } else if message.contains("not valid for name") {
        Some("connect by a host name that the certificate lists")
    } else if let Some(remedy) = old_certificate_remedy(&message) {
        Some(remedy)
    } else if message.contains("Max Set Version") {
        // A primary has answered before, and its list of members has replaced the URL's hosts.
        Some(
            "if it is running, make the addresses that its replica set advertises reachable from \
             here, or add directConnection=true for a set of one member",
        )
    } else {
        None
    }
}

/// Returns what the driver says about each server, or else about the topology.
fn driver_report(message: &str) -> String {
    let servers: Vec<_> = message
        .split("Address: ")
        .skip(1)
        // The labels come in random order, and the raw reply after them can hold a row.
        .flat_map(|server| server.split(", labels: ").next())
        .map(|server| server.trim_end_matches([' ', ',', '{', '}', ']']))
        .collect();
    if !servers.is_empty() {
        return servers.join("; ");
    }

    let topology = message
        .split_once("Topology: ")
        .map_or(message, |(_, topology)| topology);
    topology.trim_matches([' ', '{', '}']).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::state::MAX_ERROR_LEN;

    const GENERAL: &str = "check hosts";

    fn explain(topology: &str) -> String {
        let message =
            format!("Server selection timeout: No available servers. Topology: {topology}");
        describe(&message, Some(GENERAL))
    }

    fn failing(set: &str, error: &str) -> String {
        let details = r#"labels: {"SystemOverloadedError"}, source: None, server response: None"#;
        let server = format!("{{ Address: db:1, Type: Unknown, Error: Kind: {error}, {details} }}");
        format!("{{ {set}, Servers: [ {server} ] }}")
    }

    #[test]
    fn refused_connection_gets_only_the_general_remedy() {
        assert_eq!(
            explain(&failing("Set Name: rs0", "Connection refused")),
            "cannot reach MongoDB; check hosts; the driver reports db:1, Type: Unknown, Error: \
             Kind: Connection refused"
        );
    }

    #[test]
    fn known_mistake_gets_its_remedy_before_the_report() {
        let known_set = "Set Name: rs0, Max Set Version: 1";
        for (topology, remedy) in [
            ("{ Servers: [ { Type: RsGhost } ] }".into(), "rs.initiate()"),
            ("{ Set Name: rs7 }".into(), "correct `replicaSet`"),
            (
                failing(known_set, "not valid for name"),
                "certificate lists",
            ),
            (failing(known_set, "UnsupportedCertVersion"), "version 3"),
            (failing(known_set, "refused"), "directConnection=true"),
        ] {
            let text = explain(&topology);
            let (advice, _) = text.split_once("; the driver reports").unwrap();
            assert!(
                advice.contains(remedy) && !advice.contains(GENERAL),
                "{text}"
            );
            assert!(advice.len() < MAX_ERROR_LEN, "{text}");
        }
    }

    #[test]
    fn election_is_not_blamed_on_the_addresses() {
        let text = explain("{ Max Set Version: 1, Servers: [ { Type: RsSecondary } ] }");
        assert!(text.starts_with("cannot reach MongoDB's primary; check hosts;"));
    }

    #[test]
    fn raw_reply_is_omitted() {
        let reply = bson::rawdoc! { "payload": "secret" };
        let error = format!(
            "not primary, labels: {{}}, server response: {:?}",
            Some(&reply)
        );
        let text = explain(&failing("Set Name: rs0", &error));
        assert!(text.contains("not primary"), "{text}");
        assert!(!text.contains(&hex::encode(reply.as_bytes())), "{text}");
    }
}

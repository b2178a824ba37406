//! Explains a failed server selection, for which the driver has only a dump of its topology.

use crate::error::old_certificate_remedy;

/// Returns the cause and its remedy, if the dump shows a known mistake.
///
/// `dump` is the driver's error text, which lists each server with its type and its last error.
pub fn diagnose(dump: &str) -> Option<String> {
    let servers = list_servers(dump);
    let has_state = |state| dump.contains(&format!("Type: {state}"));
    let is_member_up = ["RsPrimary", "RsSecondary", "RsArbiter", "RsOther"]
        .into_iter()
        .any(has_state);

    // If a member of the replica set answers, none of the connection mistakes below applies.
    if is_member_up {
        None
    } else if has_state("RsGhost") {
        // A ghost is a server that runs with `--replSet`, but has no replica set configuration.
        let diagnosis = "the MongoDB replica set is not initiated; if it is new, run rs.initiate() \
                         in mongosh";
        Some(diagnosis.into())
    } else if servers.is_empty() {
        // The driver drops each server that reports another replica set name, or none. An empty
        // list therefore means that no server has the requested name.
        let name = field(dump, "Set Name: ")?;
        Some(format!(
            "no MongoDB server in the connection string belongs to the replica set {name}; \
             correct `replicaSet`, or start mongod with --replSet {name}"
        ))
    } else if dump.contains("not valid for name") {
        Some(format!(
            "{}; connect by a host name that the certificate lists",
            summarize(dump)
        ))
    } else if let Some(remedy) = old_certificate_remedy(&dump) {
        Some(format!("{}; {remedy}", summarize(dump)))
    } else if dump.contains("Max Set Version") {
        // The driver knows a set version only once a primary has answered. That primary's list of
        // members has replaced the URL's hosts, and none of them is reachable.
        Some(format!(
            "cannot reach MongoDB at the addresses that its replica set advertises ({servers}); \
             if it is running, make them reachable from here, or add directConnection=true for a \
             set of one member"
        ))
    } else {
        None
    }
}

pub fn summarize(dump: &str) -> String {
    let servers = list_servers(dump);
    if servers.is_empty() {
        format!("cannot reach MongoDB: {dump}")
    } else if dump.contains("Type: RsSecondary") {
        format!("cannot reach MongoDB's primary: {servers}")
    } else {
        format!("cannot reach MongoDB: {servers}")
    }
}

/// Lists the address of each server, with its error or else its state.
fn list_servers(dump: &str) -> String {
    let describe = |server: &str| {
        let (address, _) = server.split_once(',')?;
        let state = match server.split_once("Error: Kind: ") {
            Some((_, error)) => error.split(", labels:").next()?,
            None => field(server, "Type: ")?,
        };
        let state = match state {
            "Unknown" => "no response",
            state => state.trim_start_matches("I/O error: "),
        };
        Some(format!("{address}: {state}"))
    };

    let servers: Vec<_> = dump
        .split("Address: ")
        .skip(1)
        .filter_map(describe)
        .collect();
    servers.join("; ")
}

fn field<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    let (_, rest) = text.split_once(label)?;
    rest.split([',', ' ']).next()
}

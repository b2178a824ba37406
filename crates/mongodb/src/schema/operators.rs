//! Tries the operators that the relay needs, which a service that imitates MongoDB may lack.

use bson::{Bson, Document, doc};
use mongodb::Collection;
use toa_outbox_core::error::mongo::{code, is_unauthorized};

/// Returns the names of the operators that the server refuses. Changes nothing in `collection`,
/// which need not exist. Returns none if it cannot be queried at all.
pub(crate) async fn find_missing(collection: &Collection<Document>) -> Vec<&'static str> {
    let nothing = doc! { "_id": { "$in": [] } };
    let is_refused = |error| code(&error).is_some() && !is_unauthorized(&error);
    let run = async |stages: Vec<Document>| {
        let pipeline = [vec![doc! { "$match": &nothing }], stages].concat();
        collection.aggregate(pipeline).await.err()
    };
    if run(Vec::new()).await.is_some() {
        return Vec::new();
    }

    let stages = stages();
    let all = stages.iter().map(|(_, stage)| stage.clone()).collect();
    if run(all).await.is_none() {
        return Vec::new();
    }

    let mut missing = Vec::new();
    for (name, stage) in stages {
        if run(vec![stage]).await.is_some_and(is_refused) {
            missing.push(name);
        }
    }
    missing
}

/// Returns a stage that uses each operator, apart from those that every imitation has.
fn stages() -> Vec<(&'static str, Document)> {
    let call = |name: &'static str, argument: Bson| {
        (name, doc! { "$addFields": { "a": { name: argument } } })
    };
    let variable = |name: &'static str| (name, doc! { "$addFields": { "a": name } });
    let pair = || Bson::from(vec!["$a", "$b"]);
    let branch = doc! { "case": "$a", "then": 1 };

    vec![
        variable("$$NOW"),
        variable("$$REMOVE"),
        call("$anyElementTrue", vec!["$a"].into()),
        call("$bsonSize", "$$ROOT".into()),
        call(
            "$convert",
            doc! { "input": "$a", "to": "long", "onError": 0 }.into(),
        ),
        call("$first", "$a".into()),
        call("$indexOfArray", pair()),
        call("$isNumber", "$a".into()),
        call("$last", "$a".into()),
        call("$let", doc! { "vars": { "b": "$a" }, "in": "$$b" }.into()),
        call("$mergeObjects", pair()),
        call(
            "$reduce",
            doc! { "input": "$a", "initialValue": 0, "in": "$$this" }.into(),
        ),
        call("$regexMatch", doc! { "input": "$a", "regex": "a" }.into()),
        call("$setEquals", pair()),
        call(
            "$switch",
            doc! { "branches": [branch], "default": 0 }.into(),
        ),
        call("$toDate", "$a".into()),
        call("$toLong", "$a".into()),
        call("$type", "$a".into()),
        ("$expr", doc! { "$match": { "$expr": "$a" } }),
        ("$replaceWith", doc! { "$replaceWith": { "a": "$a" } }),
        ("$set", doc! { "$set": { "a": "$b" } }),
        ("$unset", doc! { "$unset": "a" }),
    ]
}

//! Runs in the batches of a webhook that refuses whole requests or single messages.

use std::sync::{Arc, Mutex};

use serde_json::{Value, json};
use test_support::{Reply, store_test};

use super::{BATCH_SIZE, SINK, for_each_seed, row_id, run};

/// The two receivers run together, because each run mostly waits for leases to expire.
#[store_test(mongodb, postgres, nightly)]
async fn refused_batches_and_messages_keep_order() {
    tokio::join!(run_seeds(refuse_batch), run_seeds(refuse_messages));
}

fn refuse_batch(batch: &[Value], log: &mut Vec<String>) -> Reply {
    match batch.iter().find(|message| is_refused(message)) {
        Some(message) if message["data"]["verdict"] == "retry" => Reply::status(500),
        Some(_) => Reply::status(400),
        None => {
            log.extend(batch.iter().map(row_id));
            Reply::status(204)
        }
    }
}

/// Drops the rest of a run without listing it, so the relay must send that again.
fn refuse_messages(batch: &[Value], log: &mut Vec<String>) -> Reply {
    let mut refused: Vec<&Value> = Vec::new();
    for message in batch {
        let is_same_key = |earlier: &&Value| earlier["entity"] == message["entity"];
        if refused.iter().any(is_same_key) {
            continue;
        }
        if is_refused(message) {
            refused.push(message);
        } else {
            log.push(row_id(message));
        }
    }

    let entries: Vec<Value> = refused
        .iter()
        .map(|message| json!({ "id": message["id"], "disposition": message["data"]["verdict"] }))
        .collect();
    Reply::body(200, json!({ "dispositions": entries }).to_string())
}

fn is_refused(message: &Value) -> bool {
    let verdict = &message["data"]["verdict"];
    verdict == "rejected" || (verdict == "retry" && message["attempt"] == 1)
}

/// `receive` answers a batch, and logs the rows that it accepts.
async fn run_seeds(receive: fn(&[Value], &mut Vec<String>) -> Reply) {
    for_each_seed(async |outbox, seed| {
        let log = Arc::new(Mutex::new(Vec::new()));
        let (hook, shared) = (&outbox.hook, log.clone());
        hook.respond_with(move |it| receive(&it.messages(), &mut shared.lock().unwrap()));
        let sink = outbox.sink(SINK, &format!("order = 'key'\nbatch_size = {BATCH_SIZE}"));
        let log = async || log.lock().unwrap().clone();
        let limit = run(&outbox, &sink, "retry = 'backoff'", log, seed).await;

        let mut was_refused_midway = false;
        for request in hook.requests() {
            let mut batch = request.messages();
            batch.sort_by_cached_key(|message| message["entity"].to_string());
            for run in batch.chunk_by(|a, b| a["entity"] == b["entity"]) {
                assert!(run.len() <= limit, "SEED={seed}: a run of {}", run.len());
                was_refused_midway |= run.windows(3).any(|it| is_refused(&it[1]));
            }
        }
        assert!(was_refused_midway, "SEED={seed}");
    })
    .await;
}

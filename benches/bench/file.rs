//! Throughput to a file.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    fs::{self, File},
    io::{BufRead, BufReader, Seek, Write},
    time::Duration,
};

use serde_json::Value;

use crate::{
    Scale,
    destination::{Destination, Message},
    drain::{self, Plan},
    report::Metric,
    sidecar::Sink,
    store::Store,
    workload::Event,
};

/// Drains run one at a time, so they share the path.
const PATH: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/drain.jsonl");

pub async fn run<S: Store>(size: &Scale, rows: usize) -> Vec<Metric> {
    let plan = Plan {
        name: "file-drain",
        extras: &[],
    };
    drain::run::<S, Lines>(&plan, size, rows).await
}

struct Lines {
    component: String,
    reader: RefCell<BufReader<File>>,
    /// The number of complete lines that `reader` has passed.
    count: Cell<usize>,
}

impl Destination for Lines {
    const WINDOW: usize = 1000;

    const IS_KEYED: bool = false;

    async fn address() -> String {
        PATH.into()
    }

    async fn sink(order: Option<&'static str>) -> Sink {
        Sink::File { path: PATH, order }
    }

    async fn broker_cpu_time() -> Duration {
        Duration::ZERO
    }

    async fn create(component: String) -> Self {
        fs::write(PATH, "").unwrap();
        Self {
            component,
            reader: RefCell::new(BufReader::new(File::open(PATH).unwrap())),
            count: Cell::new(0),
        }
    }

    fn component(&self) -> &str {
        &self.component
    }

    async fn len(&self) -> usize {
        let (mut reader, mut line) = (self.reader.borrow_mut(), Vec::new());
        while reader.read_until(b'\n', &mut line).unwrap() > 0 && line.ends_with(b"\n") {
            self.count.set(self.count.get() + 1);
            line.clear();
        }
        self.count.get()
    }

    async fn purge(&self) -> usize {
        let count = self.len().await;
        fs::write(PATH, "").unwrap();
        self.reader.borrow_mut().rewind().unwrap();
        self.count.set(0);
        count
    }

    async fn verify(&self, count: usize) {
        let mut numbers = BTreeSet::new();
        for line in fs::read_to_string(PATH).unwrap().lines() {
            let message: Value = serde_json::from_str(line).unwrap();
            let event = Event::verify(message["body"].to_string().as_bytes());
            numbers.insert(event.order.number as usize);
        }
        assert!(numbers.into_iter().eq(0..count), "events were lost");
    }

    /// Unlike the sink, it writes only the body and does not sync the file.
    async fn sender(&self) -> impl AsyncFn(Message) {
        let file = File::options().append(true).open(PATH).unwrap();
        async move |message: Message| {
            let parts: [&[u8]; 3] = [b"{\"body\":", &message.body, b"}\n"];
            (&file).write_all(&parts.concat()).unwrap();
        }
    }

    async fn delete(&self) {
        fs::remove_file(PATH).unwrap();
    }
}

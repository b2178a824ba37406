//! The standard workload, which every benchmark uses.
//!
//! An event has one of 20 names, chosen at random. Its payload is an order with ten line items,
//! about 1 KB as JSON. Each key has three events, unless a drain chooses other [`Keys`]. An event
//! is a function of its number, so every relay gets the same ones.

use std::sync::atomic::{AtomicUsize, Ordering};

use rand::{Rng, SeedableRng, distr::weighted::WeightedIndex, rngs::SmallRng};
use serde::{Deserialize, Serialize};

pub const NAMES: [&str; 20] = [
    "placed",
    "confirmed",
    "amended",
    "reserved",
    "authorized",
    "paid",
    "invoiced",
    "picked",
    "packed",
    "labelled",
    "shipped",
    "delayed",
    "rerouted",
    "delivered",
    "reviewed",
    "returned",
    "refunded",
    "disputed",
    "cancelled",
    "archived",
];

const LINE_ITEMS: usize = 10;
pub const EVENTS_PER_KEY: usize = 3;

/// How many keys have their events interleaved.
pub const ACTIVE_KEYS: usize = 100;

const PRODUCTS: [&str; 4] = ["Teapot", "Kettle", "Strainer", "Tea caddy"];

/// How the events of a backlog are distributed over keys.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Keys {
    /// Three events per key.
    Standard,
    /// This many keys, which are equally likely.
    Uniform(usize),
    /// This many keys, of which the n-th has the weight 1/n.
    Zipf(usize),
}

impl Keys {
    /// Returns the first `count` events of the workload with these keys, in batches of `size`.
    pub fn batches(self, count: usize, size: usize) -> impl Iterator<Item = Vec<Event>> {
        let weights: Vec<f64> = match self {
            Self::Standard => Vec::new(),
            Self::Uniform(keys) => vec![1.0; keys],
            Self::Zipf(keys) => (1..=keys).map(|rank| 1.0 / rank as f64).collect(),
        };
        let mut counters = vec![0_usize; weights.len()];
        let distribution = WeightedIndex::<f64>::new(weights).ok();
        let mut rng = SmallRng::seed_from_u64(0);
        let mut events = (0..count).map(move |number| {
            let Some(distribution) = &distribution else {
                return Event::new(number);
            };
            let key_number: usize = rng.sample(distribution);
            counters[key_number] += 1;
            Event::with_key(number, key_number, counters[key_number])
        });
        (0..count.div_ceil(size)).map(move |_| Vec::from_iter(events.by_ref().take(size)))
    }
}

pub struct Event {
    pub name: &'static str,
    pub key: String,
    pub key_number: usize,
    /// The position among the events of the key, from 1.
    pub seq: usize,
    pub order: Order,
}

/// Has only types that JSON and BSON share, so that every relay sends the same values.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Order {
    /// The number of the event.
    pub number: i32,
    id: String,
    placed_at: String,
    pub customer: Customer,
    items: Vec<LineItem>,
    pub total: f64,
    is_gift: bool,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Customer {
    pub email: String,
    address: Address,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Address {
    street: String,
    city: String,
    country: String,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct LineItem {
    sku: String,
    title: String,
    quantity: i32,
    price: f64,
    taxed: bool,
}

impl Event {
    pub fn new(number: usize) -> Self {
        let group = number / (ACTIVE_KEYS * EVENTS_PER_KEY);
        let key_number = group * ACTIVE_KEYS + number % ACTIVE_KEYS;
        let seq = number / ACTIVE_KEYS % EVENTS_PER_KEY + 1;
        Self::with_key(number, key_number, seq)
    }

    fn with_key(number: usize, key_number: usize, seq: usize) -> Self {
        let mut rng = SmallRng::seed_from_u64(number as u64);
        let key = format!("order-{key_number}");
        Self {
            name: NAMES[rng.random_range(..NAMES.len())],
            order: Order::new(number, key.clone(), &mut rng),
            key,
            key_number,
            seq,
        }
    }

    /// Returns the next event of one sequence for the whole process.
    pub fn next() -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        Self::new(NEXT.fetch_add(1, Ordering::Relaxed))
    }

    /// Returns the event whose payload is `body`. Panics if there is none.
    pub fn verify(body: &[u8]) -> Self {
        let order: Order = serde_json::from_slice(body).unwrap();
        let event = Self::new(order.number as usize);
        assert_eq!(order, event.order);
        event
    }

    /// Returns the number of the event whose payload is `body`.
    pub fn number(body: &[u8]) -> usize {
        let order: Order = serde_json::from_slice(body).unwrap();
        order.number as usize
    }

    pub fn json(&self) -> String {
        serde_json::to_string(&self.order).expect("an order is valid JSON")
    }

    pub fn bson(&self) -> bson::Document {
        bson::serialize_to_document(&self.order).expect("an order is valid BSON")
    }

    pub fn to_library(&self) -> toa_outbox::Event {
        toa_outbox::Event::named(self.name, &self.order).key(&self.key)
    }
}

impl Order {
    fn new(number: usize, id: String, rng: &mut SmallRng) -> Self {
        let mut total_cents = 0;
        let items = (0..LINE_ITEMS).map(|_| {
            let (quantity, cents) = (rng.random_range(1..6), rng.random_range(100..10_000));
            total_cents += quantity * cents;
            LineItem {
                sku: format!("SKU-{:06}", rng.random_range(0..1_000_000)),
                title: PRODUCTS[rng.random_range(..PRODUCTS.len())].into(),
                quantity,
                price: f64::from(cents) / 100.0,
                taxed: rng.random(),
            }
        });
        Self {
            items: items.collect(),
            number: number as i32,
            id,
            placed_at: format!("2026-01-02T03:04:{:02}Z", rng.random_range(0..60)),
            customer: Customer {
                email: format!("customer{}@example.com", rng.random_range(0..100_000)),
                address: Address {
                    street: format!("Teestrasse {}", rng.random_range(1..200)),
                    city: "Hamburg".into(),
                    country: "de".into(),
                },
            },
            total: f64::from(total_cents) / 100.0,
            is_gift: rng.random(),
        }
    }
}

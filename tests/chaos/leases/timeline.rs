//! Reconstructs lane ownership over time from logs, using the machine's shared boot clock.

use std::{collections::HashMap, time::Duration};

use serde_json::Value;
use toa_outbox::LANES;

/// The lanes where `lane % count == index`.
#[derive(Clone, Copy, Debug)]
pub struct Slot {
    index: u8,
    count: u8,
}

impl Slot {
    /// Parses `index/count`.
    fn parse(text: &str) -> Option<Self> {
        let (index, count) = text.split_once('/')?;
        let (index, count) = (index.parse().ok()?, count.parse().ok()?);
        Some(Self { index, count })
    }

    pub fn owns(self, lane: u8) -> bool {
        lane % self.count == self.index
    }
}

/// Returns `CLOCK_BOOTTIME`, which leases are measured with, in nanoseconds.
pub fn now() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64
}

pub fn nanos(time: Duration) -> u64 {
    time.as_nanos() as u64
}

/// A forward jump of one process's boot clock.
pub struct ClockJump {
    /// The shared clock's time just after the jump.
    pub at: u64,
    pub duration: u64,
}

/// Converts logged times to the shared clock. Times within a jump map to the moment of the jump.
pub fn normalize_times(logs: &mut [Value], jumps: &[ClockJump]) {
    let normalize = |reading: u64| {
        let mut offset = 0;
        for jump in jumps {
            match reading - offset {
                before if before < jump.at => return before,
                within if within < jump.at + jump.duration => return jump.at,
                _ => offset += jump.duration,
            }
        }
        reading - offset
    };
    for line in logs {
        for field in ["now", "until"] {
            if let Some(reading) = line[field].as_u64() {
                line[field] = normalize(reading).into();
            }
        }
    }
}

/// A period in which one member owned a slot of one route.
#[derive(Clone, Debug)]
pub struct Span {
    pub owner: String,
    pub route: String,
    pub slot: Slot,
    pub start: u64,
    /// When the owner had to stop starting sends.
    pub send_until: u64,
    /// The earliest of the release, the lease's abort deadline and the process's exit.
    pub end: u64,
}

impl Span {
    pub fn owns(&self, lane: u8, at: u64) -> bool {
        self.start <= at && at < self.send_until && self.slot.owns(lane)
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.start < other.end
            && other.start < self.end
            && self.route == other.route
            && (0..LANES).any(|lane| self.slot.owns(lane) && other.slot.owns(lane))
    }
}

/// Builds ownership spans from the logs of a process that serves `routes`.
pub fn spans(
    logs: &[Value],
    routes: &[String],
    heartbeat: Duration,
    exited_at: Option<u64>,
) -> Vec<Span> {
    let exited_at = exited_at.unwrap_or(u64::MAX);
    let mut spans: Vec<Span> = Vec::new();
    // Indexes of each owner's unreleased spans.
    let mut open: HashMap<&str, Vec<usize>> = HashMap::new();
    for line in logs {
        let (Some(owner), Some(now)) = (line["member_id"].as_str(), line["now"].as_u64()) else {
            continue;
        };
        let open = open.entry(owner).or_default();
        match line["message"].as_str().unwrap_or_default() {
            "lane assignment changed" if line["slots"] != "" => {
                for (route, slot) in parse_slots(line["slots"].as_str().unwrap(), routes) {
                    open.push(spans.len());
                    let (owner, start, send_until, end) = (owner.to_owned(), now, u64::MAX, now);
                    spans.push(Span {
                        owner,
                        route,
                        slot,
                        start,
                        send_until,
                        end,
                    });
                }
            }
            // Each heartbeat extends the deadline at which the owner aborts its sends.
            "lease extended" => {
                let abort_at = line["until"].as_u64().unwrap();
                open.iter().for_each(|&index| spans[index].end = abort_at);
            }
            "released lanes" => {
                for index in open.drain(..) {
                    spans[index].end = spans[index].end.min(now);
                }
            }
            "lane assignment changed" => {
                open.iter()
                    .for_each(|&index| spans[index].send_until = spans[index].send_until.min(now));
            }
            _ => {}
        }
    }
    for span in &mut spans {
        // Sends stop half a heartbeat before the abort deadline.
        span.send_until = span
            .send_until
            .min(span.end.saturating_sub(nanos(heartbeat) / 2))
            .min(exited_at);
        span.end = span.end.min(exited_at);
    }
    spans
}

/// Parses a single slot such as `1/3`, which applies to all routes, or a map from slots to routes.
fn parse_slots(slots: &str, routes: &[String]) -> Vec<(String, Slot)> {
    if let Some(slot) = Slot::parse(slots) {
        return routes.iter().map(|route| (route.clone(), slot)).collect();
    }
    let slots: std::collections::BTreeMap<String, Vec<String>> =
        serde_json::from_str(slots).unwrap();
    let pairs = slots.into_iter().flat_map(|(slot, routes)| {
        let slot = Slot::parse(&slot).unwrap();
        // Logged route names start with the collection.
        routes
            .into_iter()
            .map(move |route| (route.split_once('/').unwrap().1.to_owned(), slot))
    });
    pairs.collect()
}

/// Panics if any lane of a route had two owners at once.
pub fn assert_one_owner(spans: &[Span]) {
    let mut spans: Vec<&Span> = spans.iter().filter(|span| span.start < span.end).collect();
    spans.sort_by_key(|span| span.start);
    for (index, span) in spans.iter().enumerate() {
        let later = spans[index + 1..]
            .iter()
            .take_while(|other| other.start < span.end);
        for other in later.filter(|other| other.owner != span.owner) {
            assert!(!span.overlaps(other), "two owners:\n{span:?}\n{other:?}");
        }
    }
}

/// Returns `true` if every lane of `route` has an owner at time `at`.
pub fn is_covered(spans: &[Span], route: &str, at: u64) -> bool {
    let is_owned = |lane| {
        let mut route_spans = spans.iter().filter(|span| span.route == route);
        route_spans.any(|span| span.owns(lane, at))
    };
    (0..LANES).all(is_owned)
}

//! Gives an ordered sink the rows of a collection in the order of their commits, from one replica at a time.
//!
//! ```text
//!   not the owner ──► takes over the cursor ──► pin ──► backlog ──► stream
//!         ▲                                 (what the outbox holds)   │ lost history: what is still owed, from a new start
//!         └────── its lease has ended, or another took over ◄─────────┘
//! ```
//!
//! **The order** is that of the change stream: a transaction that commits late with an older id is not passed over, as it would be by
//! whoever pages through ids. What was committed before the sink began is in no stream; that comes by id.
//!
//! **No hole.** `start`, a time before the sink was registered, parts the two: what was committed before it is in the outbox when it is
//! pinned, and what was committed after it the stream brings, whatever has become of it. What is in both comes twice only if its
//! order was not that of the commits, or the owner changes in between.
//!
//! **What the stream does not bring**, such as a row that could not be read and was mended later, [is found](reader) and gets a `due`. From
//! then on it is delivered as what is tried again to any sink: by a sweep, and in no order. The owner sweeps all lanes for it.
//!
//! **One owner** at a time: to an ordered sink all rows are of [one lane](crate::relay::lease). Its lease ends before another begins, and a
//! hand-over waits for the batch that is [on its way](InFlight::in_order). Should there be two owners all the same, the epoch of the cursor lets
//! only the later one save.
//!
//! **Written first.** A batch is delivered, the settler writes down what became of its rows, and then the cursor moves past them. The other
//! way round, a crash in between would leave rows owed that nobody delivers any more; this way it repeats a batch.

mod bisection;
mod reader;

use std::{collections::VecDeque, ops::Range, sync::Arc, time::Duration};

use bson::Bson;
use futures::future::try_join_all;
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};
use tokio_util::sync::CancellationToken;

use super::super::{
    completer::{Answered, Subject},
    dispatcher::Dispatcher,
    in_flight::Attempts,
    worker::Recipient,
};
use crate::{
    error::Error,
    model::{
        clock::{Term, at},
        retry::{Order, Policy},
        row::{RowId, now},
    },
    routing::{
        message::Message,
        routes::{RouteSet, Routes},
    },
    sink::{Answer, Batched, Fault, LEAST_REST, LONGEST_REST, Verdict},
    store::{
        Attempt, Fate, change_stream,
        cursors::{Cursor, Cursors, Phase},
        documents, retry_delays,
    },
    telemetry::{log::Reports, metrics},
};
use bisection::{Ask, Bisection, Outcome, Then};

/// How long after something failed it is tried again.
const AGAIN: Duration = Duration::from_secs(1);

/// How often an owner looks whether its lease has ended: nobody tells where the clock ends it.
const LOOK: Duration = Duration::from_millis(250);

/// How often the cursor is saved while nothing is committed, so that the history it needs is not lost.
const SILENCE: Duration = Duration::from_secs(60);

/// An ordered sink of one collection.
#[derive(Clone)]
pub(in super::super) struct Stream {
    dispatcher: Arc<Dispatcher>,
    sink: Arc<Recipient>,
    batched: Batched,
    order: Order,
    cursors: Cursors,
}

/// Why a replica delivers no more for now.
#[derive(Debug)]
enum Ended {
    /// It is to stop, or its lease has ended.
    Over,
    /// Another has taken over the cursor.
    Overtaken,
    /// The stream does not go on from where it was.
    Lost(String),
    Failed(Error),
}

impl From<Error> for Ended {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// What comes next in the order of the commits, and what became of it so far.
struct Item {
    /// In which phase it was read. The cursor is in that phase once all up to here is settled.
    phase: Phase,
    /// None where the stream has brought nothing, and moved on.
    row: Option<RowId>,
    /// Where the stream goes on after it; none in a backlog.
    token: Option<Bson>,
    /// The messages that the sink does not have yet, and the routes that each is for.
    left: Vec<(RouteSet, Message)>,
    /// What the sink, or who made the messages, said of the other routes.
    answers: Vec<(usize, Attempt, Answer)>,
    /// Why it can neither be delivered nor given up.
    blocked: Option<String>,
    /// How many of the messages that are left have failed together, and why.
    failed: (usize, String),
    /// When it was made, in milliseconds since the epoch.
    made: Option<i64>,
    /// What its event is; none where that could not be read.
    event: Option<Subject>,
    /// Until when it is new; none: it is not, or was tried.
    new_until: Option<Instant>,
    /// Rows that the stream has passed by now, and that may owe something still.
    passed: Vec<RowId>,
}

impl Stream {
    /// None for a sink to which no order is kept.
    pub(in super::super) fn new(
        dispatcher: &Arc<Dispatcher>,
        sink: &Arc<Recipient>,
    ) -> Option<Self> {
        Some(Self {
            dispatcher: dispatcher.clone(),
            sink: sink.clone(),
            batched: sink.worker.own.clone()?,
            order: sink.worker.options.order?,
            cursors: Cursors::new(&dispatcher.store, &sink.worker.name),
        })
    }

    /// Delivers whenever this replica is the owner.
    pub(in super::super) async fn run(self, stop: CancellationToken) {
        let mut lanes = self.dispatcher.lanes.only(self.sink.routes);
        let mut reports = Reports::default();
        // Not only the owner does this: until it is agreed who that is, the server may reap much of what the outbox holds.
        let pinning = self.cursors.pin(self.routes());
        if let Some(Err(error)) = stop.run_until_cancelled(pinning).await {
            self.report(&Ended::Failed(error), &mut reports);
        }
        while !stop.is_cancelled() {
            match lanes.lanes().lease(0) {
                Some(lease) => {
                    let owner = Owner {
                        stream: &self,
                        term: lease.term,
                        stop: &stop,
                    };
                    if let Err(ended) = owner.own(&mut reports).await {
                        self.report(&ended, &mut reports);
                    }
                }
                None => self.behind(None),
            }
            tokio::select! {
                () = stop.cancelled() => return,
                () = lanes.changed() => {}
                () = sleep(AGAIN) => {}
            }
        }
    }

    fn policy(&self) -> &Policy {
        &self.sink.worker.options.policy
    }

    fn routes(&self) -> &Routes {
        &self.dispatcher.routes
    }

    /// The row that is next was made then; none: the sink has all.
    fn behind(&self, made: Option<i64>) {
        let age = made.map_or(0, |made| now() - made);
        let age = Duration::from_millis(age.try_into().unwrap_or(0));
        metrics::behind(self.routes().component(), self.batched.name(), age);
    }

    fn report(&self, ended: &Ended, reports: &mut Reports) {
        let problem = match ended {
            Ended::Over => return,
            Ended::Overtaken => "another replica has taken over its cursor".to_owned(),
            Ended::Lost(reason) => reason.clone(),
            Ended::Failed(error) => error.to_string(),
        };
        let (collection, sink) = (self.dispatcher.store.name(), self.batched.name());
        reports.alike(&problem, |times| {
            tracing::warn!(
                collection,
                sink,
                times,
                "{problem}; the ordered sink goes on from where it was saved last"
            );
        });
    }
}

/// A replica that delivers to the sink, for as long as its lease lasts.
struct Owner<'a> {
    stream: &'a Stream,
    term: Term,
    stop: &'a CancellationToken,
}

impl Owner<'_> {
    async fn own(&self, reports: &mut Reports) -> Result<(), Ended> {
        let mut cursor = self.take_over().await?;
        while cursor.phase == Phase::Pin {
            // It may take long, and by then the cursor may be another's.
            let pinning = self.stream.cursors.pin(self.stream.routes());
            let pinned = self.stop.run_until_cancelled(pinning).await;
            pinned.ok_or(Ended::Over)??;
            self.holds()?;
            cursor = self.take_over().await?;
        }
        loop {
            match Delivery::new(self, &mut cursor, reports).run().await {
                Err(Ended::Lost(reason)) => self.restart(&mut cursor, &reason).await?,
                ended => return ended,
            }
        }
    }

    async fn take_over(&self) -> Result<Cursor, Ended> {
        loop {
            if let Some(cursor) = self.stream.cursors.take_over().await? {
                self.stream.batched.takes_over();
                tracing::info!(
                    collection = self.stream.dispatcher.store.name(),
                    sink = self.stream.batched.name(),
                    phase = ?cursor.phase,
                    "an ordered sink is given its rows by this replica"
                );
                return Ok(cursor);
            }
            // Someone has deleted it. To begin anew is a repetition, and anything less might be a loss.
            let start = change_stream::fence_of(&self.stream.dispatcher.store).await?;
            self.stream.cursors.begin(start, false).await?;
        }
    }

    /// Goes on with what is still owed, by id, and then with what is committed from now on.
    async fn restart(&self, cursor: &mut Cursor, reason: &str) -> Result<(), Ended> {
        tracing::error!(
            collection = self.stream.dispatcher.store.name(),
            sink = self.stream.batched.name(),
            reason,
            "the change stream does not go on from where this ordered sink was, its history is lost; the sink is given what it is \
             still owed in the order of ids, which is not that of the commits, and then what is committed from now on"
        );
        let cursors = &self.stream.cursors;
        let start = change_stream::fence_of(&self.stream.dispatcher.store).await?;
        // Acknowledged by a majority, so that what was committed before the start can be read from here on.
        is_ours(cursors.restart(cursor, start, None).await?)?;
        let upper = cursors.upper().await?;
        is_ours(cursors.restart(cursor, start, upper).await?)
    }

    fn holds(&self) -> Result<(), Ended> {
        match self.term.holds() && !self.stop.is_cancelled() {
            true => Ok(()),
            false => Err(Ended::Over),
        }
    }

    /// Waits for something, and tells meanwhile how old the row is that is next.
    async fn wait<T>(&self, next: Option<i64>, until: impl Future<Output = T>) -> Result<T, Ended> {
        tokio::pin!(until);
        loop {
            self.stream.behind(next);
            self.holds()?;
            tokio::select! {
                biased;
                () = self.stop.cancelled() => {}
                ready = &mut until => return Ok(ready),
                () = sleep(LOOK) => {}
            }
        }
    }

    /// Has the settler write this, and waits until it has.
    async fn write(&self, answered: Vec<Answered>) -> Result<(), Ended> {
        let written = answered.into_iter().map(|mut answered| {
            let (waits, written) = oneshot::channel();
            answered.waits = Some(waits);
            // The settler outlives who tells it.
            let _ = self.stream.sink.answers.send(answered);
            written
        });
        let written = try_join_all(written).await;
        written.map(drop).map_err(|_| Ended::Over)
    }

    /// Takes care of those of these rows, all of which the stream has passed, that still owe something to the sink.
    async fn settle_passed(&self, rows: &[RowId], phase: Phase) -> Result<(), Ended> {
        let own = self.stream.sink.routes;
        let (cursors, routes) = (&self.stream.cursors, self.stream.routes().ids(own));
        let left = cursors.still_owing(rows, &routes).await?;
        let left = left.iter().map(|(row, is_readable)| {
            let fate = match phase {
                // The sink begins now, and the row was committed before.
                Phase::Skip if *is_readable => Fate::Done,
                // A sweep finds the row, since it is due at once. One that cannot be read has to be mended first.
                _ => Fate::Postponed {
                    attempt: Attempt::default(),
                    after: Duration::ZERO,
                    error: "it could not be delivered when the change stream brought it".into(),
                },
            };
            let mut answered = Answered::new(row, Attempts::first(own));
            own.iter()
                .for_each(|route| answered.add(route, Some(fate.clone())));
            answered
        });
        self.write(left.collect()).await
    }
}

/// Whether the cursor was still this owner's when it was saved.
fn is_ours(saved: bool) -> Result<(), Ended> {
    match saved {
        true => Ok(()),
        false => Err(Ended::Overtaken),
    }
}

/// Delivers what is read, batch after batch.
struct Delivery<'a> {
    owner: &'a Owner<'a>,
    cursor: &'a mut Cursor,
    reports: &'a mut Reports,
    /// Read ahead, by a task of its own.
    items: mpsc::Receiver<Item>,
    reading: JoinSet<Result<(), Ended>>,
    queue: VecDeque<Item>,
    bisection: Bisection,
    /// When the next batch goes, full or not.
    next: Option<Instant>,
    saved: Instant,
}

impl<'a> Delivery<'a> {
    fn new(owner: &'a Owner<'a>, cursor: &'a mut Cursor, reports: &'a mut Reports) -> Self {
        let stream = owner.stream;
        let (sender, items) = mpsc::channel(stream.order.batch);
        let (reader, term) = (stream.clone(), owner.term.clone());
        let mut reading = JoinSet::new();
        reading.spawn(reader.read(cursor.clone(), term, sender));
        Self {
            owner,
            cursor,
            reports,
            items,
            reading,
            queue: VecDeque::new(),
            bisection: Bisection::new(stream.order, stream.policy().clone()),
            next: None,
            saved: Instant::now(),
        }
    }

    /// Delivers until something ends it.
    async fn run(mut self) -> Result<(), Ended> {
        loop {
            self.fill().await?;
            match self.queue.front().and_then(|first| first.blocked.clone()) {
                Some(reason) => self.look_again(&reason).await?,
                None => self.once().await?,
            }
        }
    }

    /// Takes in what is read by now. Waits where there is nothing, or a batch has time to become full.
    async fn fill(&mut self) -> Result<(), Ended> {
        let batch = self.owner.stream.order.batch;
        loop {
            // One more than goes at once, to tell who is to blame.
            while self.queue.len() <= batch
                && let Ok(item) = self.items.try_recv()
            {
                self.push(item);
            }
            let is_time = self.next.is_none_or(|next| next <= Instant::now());
            if self.queue.len() >= batch || is_time && !self.queue.is_empty() {
                return Ok(());
            }
            let (made, next) = (self.made(), self.next.filter(|_| !self.queue.is_empty()));
            let read = async {
                tokio::select! {
                    item = self.items.recv() => Some(item),
                    () = at(next) => None,
                }
            };
            match self.owner.wait(made, read).await? {
                None => {}
                Some(Some(item)) => self.push(item),
                // What was read before the end is finished first.
                Some(None) if !self.queue.is_empty() => return Ok(()),
                Some(None) => return Err(self.ended().await),
            }
        }
    }

    /// Queues what was read. The stream may bring a row of the backlog again: while that row waits here, it would pass for its own neighbour.
    fn push(&mut self, item: Item) {
        if item.row.is_none() || self.queue.iter().all(|queued| queued.row != item.row) {
            self.queue.push_back(item);
        }
    }

    /// Why nothing more is read.
    async fn ended(&mut self) -> Ended {
        match self.reading.join_next().await {
            Some(Ok(Err(ended))) => ended,
            Some(Err(died)) => std::panic::resume_unwind(died.into_panic()),
            // The reader ends without an error only when nobody takes what it reads.
            Some(Ok(Ok(()))) | None => Ended::Over,
        }
    }

    /// Delivers what is next, and does what follows from how it went.
    async fn once(&mut self) -> Result<(), Ended> {
        let stream = self.owner.stream;
        let asked = self.asked();
        if asked.is_empty() {
            // The rows behind the first have nothing for the sink. They make room for one that has.
            if self.queue.get(1).is_some_and(Item::is_settled) {
                return self.settle(1).await;
            }
            // No other row will come.
            if self.items.is_closed() && self.items.is_empty() {
                return Err(self.ended().await);
            }
        }
        let (rows, messages) = self.together(asked.clone());
        // Counted before the lease is looked at: whoever ends that sees what is on its way.
        let sending = stream.dispatcher.in_flight.in_order(rows.len());
        let (began, cuts) = (Instant::now(), stream.batched.cuts());
        self.owner.holds()?;
        let verdicts = match messages.is_empty() {
            true => Vec::new(),
            false => match stream.batched.deliver_all(&messages, cuts).await {
                Ok(verdicts) => verdicts,
                Err(Fault::Cut) => return Err(Ended::Over),
                Err(Fault::Later(then)) => {
                    drop(sending);
                    return self.room(then).await;
                }
                Err(Fault::Paused) => {
                    drop(sending);
                    // Rows before the first that has something for the sink do not wait with it.
                    self.settle(0).await?;
                    return self.owner.wait(self.made(), stream.batched.runs()).await;
                }
                // Of several rows perhaps one alone is to blame, and has to be found before it is given up.
                Err(Fault::Rejected(reason))
                    if rows.len() == 1 || messages.len() == 1 || !stream.policy().gives_up() =>
                {
                    vec![Verdict::Rejected(reason); messages.len()]
                }
                Err(Fault::Rejected(reason) | Fault::Failed(reason)) => {
                    vec![Verdict::Failed(reason); messages.len()]
                }
                Err(Fault::Unreachable(reason)) => {
                    let after = None;
                    vec![Verdict::Busy { reason, after }; messages.len()]
                }
            },
        };
        let (outcome, reason) = match rows.is_empty() {
            true => (
                Outcome::None,
                "it failed, and there is no other row yet to tell whether it is to blame".into(),
            ),
            false => self.take(rows.clone(), verdicts),
        };
        let before = self.failures(0);
        let then = self.bisection.told(outcome, rows.len(), before);
        if self.bisection.is_down() {
            stream.batched.is_down();
        }
        if let Then::GiveUp(attempts) = then {
            self.give_up(attempts);
        }
        self.settle(0).await?;
        // After one that was cut there is more.
        self.next = (rows.len() == asked.len()).then_some(began + stream.order.every);
        match then {
            // Of a pause the log says enough.
            Then::Wait(wait, failures) if !wait.is_zero() || failures > before => {
                self.held_up(failures, &reason).await?;
                drop(sending);
                match rows.is_empty() {
                    true => self.another(Instant::now() + wait).await,
                    false => self.owner.wait(self.made(), sleep(wait)).await,
                }
            }
            Then::Wait(..) => Ok(()),
            Then::Go | Then::GiveUp(_) => {
                // If something is left of the first row, its failures are counted anew, unless others are tried to see whether it is to blame.
                if !self.bisection.doubts() {
                    self.cursor.failed = None;
                }
                Ok(())
            }
        }
    }

    /// Waits for another row, which can show whether the first one is to blame, but not beyond `again`. Either way, the first one is tried next: it
    /// failed some time ago, and the destination may work again.
    async fn another(&mut self, again: Instant) -> Result<(), Ended> {
        let batch = self.owner.stream.order.batch;
        loop {
            let has_room = self.queue.len() <= batch;
            let made = self.made();
            let read = async {
                tokio::select! {
                    item = self.items.recv(), if has_room => Some(item),
                    () = sleep_until(again) => None,
                }
            };
            match self.owner.wait(made, read).await? {
                None => return Ok(()),
                Some(None) => return Err(self.ended().await),
                Some(Some(item)) => self.push(item),
            }
            if !self.next().is_empty() {
                return Ok(());
            }
            self.settle(1).await?;
        }
    }

    /// How often the row at this place in the queue has failed alone, whoever was the owner.
    fn failures(&self, index: usize) -> u32 {
        let row = self.queue.get(index).and_then(|item| item.row.as_ref());
        row.map_or(0, |row| self.cursor.failures(row))
    }

    /// Which rows are to be delivered; none where there is no next.
    fn asked(&self) -> Range<usize> {
        match self.bisection.ask(self.failures(0)) {
            Ask::First(size) => 0..self.free().take(size).count(),
            Ask::Next => self.next(),
        }
    }

    /// The next row after the first that has something for the sink; none where there is none.
    fn next(&self) -> Range<usize> {
        let next = self.free().skip(1).position(|item| !item.left.is_empty());
        next.map_or(0..0, |index| index + 1..index + 2)
    }

    /// The rows before the first whose messages cannot be made.
    fn free(&self) -> impl Iterator<Item = &Item> {
        self.queue.iter().take_while(|item| item.blocked.is_none())
    }

    /// As many of these rows as the sink is given together, and their messages.
    fn together(&self, rows: Range<usize>) -> (Range<usize>, Vec<Message>) {
        let attempt = self.failures(rows.start) + 1;
        let now = Instant::now();
        let items = || self.queue.range(rows.clone());
        let mut messages: Vec<Message> = items()
            .flat_map(|item| item.messages(attempt, now))
            .collect();
        if messages.is_empty() {
            return (rows, messages);
        }
        let fits = self.owner.stream.batched.fitting(&messages);
        let (count, size) = whole(items().map(|item| item.left.len()), fits);
        messages.truncate(size);
        (rows.start..rows.start + count, messages)
    }

    /// Takes in what the sink said of the messages of these rows, in their order. What it has is not delivered again, whatever becomes of
    /// the rest. How it went with what is left, and why.
    fn take(&mut self, rows: Range<usize>, verdicts: Vec<Verdict>) -> (Outcome, String) {
        let stream = self.owner.stream;
        let attempt = Attempt {
            replays: 0,
            attempts: self.failures(rows.start),
        };
        let (is_alone, tried) = (rows.len() == 1, verdicts.len());
        let is_taken =
            |verdict: &Verdict| matches!(verdict, Verdict::Accepted | Verdict::Duplicate);
        let has_taken = verdicts.iter().any(is_taken);
        let (mut worst, mut why) = (Outcome::Accepted, String::new());
        let mut verdicts = verdicts.into_iter();
        for item in self.queue.range_mut(rows) {
            for (routes, message) in std::mem::take(&mut item.left) {
                // There is none of what did not go with the others.
                let (Some(verdict), Some(row)) = (verdicts.next(), &item.row) else {
                    item.left.push((routes, message));
                    continue;
                };
                let (outcome, answer) = read_verdict(verdict);
                for route in routes.iter() {
                    stream.sink.count(row, route, attempt, &answer);
                }
                let is_dead = outcome == Outcome::Rejected && stream.policy().gives_up();
                let tells = !is_dead || is_alone && !has_taken;
                if tells && outcome > worst {
                    (worst, why) = (outcome, answer.reason().to_owned());
                }
                match outcome == Outcome::Accepted || is_dead {
                    true => item.answered_for(routes, attempt, &answer),
                    false => item.left.push((routes, message)),
                }
            }
            if worst != Outcome::Accepted {
                (item.new_until, item.failed) = (None, (tried, why.clone()));
            }
        }
        match worst {
            // Those that were accepted show that the destination works. Nothing goes past the first that was not.
            Outcome::Failed | Outcome::Rejected if !is_alone && has_taken => {
                (Outcome::Stopped, why)
            }
            _ => (worst, why),
        }
    }

    /// Gives up what failed of the first row.
    fn give_up(&mut self, attempts: u32) {
        if let Some(first) = self.queue.front_mut() {
            let (tried, reason) = first.failed.clone();
            let attempt = Attempt {
                replays: 0,
                attempts: attempts.saturating_sub(1),
            };
            let tried: Vec<_> = first.left.drain(..tried.min(first.left.len())).collect();
            for (routes, _) in tried {
                first.answered_for(routes, attempt, &Answer::Failed(reason.clone()));
            }
        }
    }

    /// Has it written what became of the rows from this place in the queue on, as far as all of them is settled. If they are the first, the
    /// cursor moves past them.
    async fn settle(&mut self, from: usize) -> Result<(), Ended> {
        let stream = self.owner.stream;
        let rest = self.queue.range(from..);
        let count = rest.take_while(|item| item.is_settled()).count();
        let mut settled: Vec<Item> = self.queue.drain(from..from + count).collect();
        let answered = settled.iter().filter_map(|item| item.answered(stream));
        self.owner.write(answered.collect()).await?;
        for item in &mut settled {
            // A row that still waits here is delivered from here.
            item.passed
                .retain(|row| self.queue.iter().all(|left| left.row.as_ref() != Some(row)));
            if !item.passed.is_empty() {
                self.owner.settle_passed(&item.passed, item.phase).await?;
            }
        }
        let Some(last) = settled.last().filter(|_| from == 0) else {
            return Ok(());
        };
        let is_next_phase = self.cursor.phase != last.phase;
        self.cursor.phase = last.phase;
        let row = settled.iter().rev().find_map(|item| item.row.as_ref());
        let token = settled.iter().rev().find_map(|item| item.token.as_ref());
        if row.is_some() || is_next_phase || token.is_some() && self.saved.elapsed() >= SILENCE {
            self.save(row, token).await?;
        }
        Ok(())
    }

    async fn save(&mut self, row: Option<&RowId>, token: Option<&Bson>) -> Result<(), Ended> {
        self.saved = Instant::now();
        let (cursors, mut waits) = (&self.owner.stream.cursors, retry_delays());
        loop {
            match cursors.save(self.cursor, row, token).await {
                Ok(saved) => return is_ours(saved),
                Err(error) => {
                    tracing::warn!(%error, "the cursor of an ordered sink could not be saved, which is repeated")
                }
            }
            self.owner.holds()?;
            sleep(waits.next().unwrap_or_default()).await;
        }
    }

    /// The first row can neither be delivered nor given up. Waits a while, and looks whether somebody has mended or deleted it.
    async fn look_again(&mut self, reason: &str) -> Result<(), Ended> {
        self.held_up(0, reason).await?;
        self.owner.wait(self.made(), sleep(AGAIN)).await?;
        let stream = self.owner.stream;
        if let Some(first) = self.queue.front_mut()
            && let Some(row) = first.row.take()
        {
            let store = &stream.dispatcher.store;
            let mut found = store.unpublished(std::slice::from_ref(&row), 1).await?;
            let found = store.next(&mut found).await?;
            let raw = found.as_ref().and_then(|found| documents(found).next());
            let (phase, token) = (first.phase, first.token.take());
            *first = match raw {
                Some(raw) => stream.item(phase, raw, token, &self.owner.term),
                None => Item::new(phase, Some(row), token),
            };
        }
        Ok(())
    }

    /// Tells why what is next is not taken: the log, and with the cursor whoever asks.
    async fn held_up(&mut self, failures: u32, reason: &str) -> Result<(), Ended> {
        let stream = self.owner.stream;
        let Some(row) = self.queue.front().and_then(|first| first.row.as_ref()) else {
            return Ok(());
        };
        self.reports.first(&format!("{row} {failures}: {reason}"), |_| {
            tracing::warn!(
                collection = stream.dispatcher.store.name(),
                sink = stream.batched.name(),
                %row,
                failures,
                reason,
                "an ordered sink did not take what is next, and those behind it wait; it stays in the outbox"
            );
        });
        let saved = stream.cursors.failed(self.cursor, row, failures, reason);
        is_ours(saved.await?)
    }

    /// Waits until there is room for what is next.
    async fn room(&mut self, then: Instant) -> Result<(), Ended> {
        if then > Instant::now() {
            let sink = self.owner.stream.batched.name();
            self.reports.first("held back", |times| {
                tracing::info!(
                    sink,
                    times,
                    "an ordered sink waits for room: after an outage its safety lets no more of the backlog go in a minute"
                );
            });
        }
        self.owner.wait(self.made(), sleep_until(then)).await
    }

    /// When the row was made that is next.
    fn made(&self) -> Option<i64> {
        self.queue.front()?.made
    }
}

/// What a verdict says of a message, and of the destination.
fn read_verdict(verdict: Verdict) -> (Outcome, Answer) {
    match verdict {
        Verdict::Accepted | Verdict::Duplicate => (Outcome::Accepted, Answer::Accepted),
        Verdict::Rejected(reason) => (Outcome::Rejected, Answer::Rejected(reason)),
        Verdict::Failed(reason) => (Outcome::Failed, Answer::Failed(reason)),
        Verdict::Busy { reason, after } => {
            let asked = |after: Duration| Outcome::Asked(after.clamp(LEAST_REST, LONGEST_REST));
            (after.map_or(Outcome::Away, asked), Answer::busy(reason))
        }
        Verdict::Paused { reason, .. } => (Outcome::Asked(Duration::ZERO), Answer::busy(reason)),
    }
}

impl Item {
    fn new(phase: Phase, row: Option<RowId>, token: Option<Bson>) -> Self {
        Self {
            phase,
            made: row.as_ref().and_then(RowId::time),
            row,
            token,
            left: Vec::new(),
            answers: Vec::new(),
            blocked: None,
            failed: (0, String::new()),
            event: None,
            new_until: None,
            passed: Vec::new(),
        }
    }

    /// Notes what the sink said of a message.
    fn answered_for(&mut self, routes: RouteSet, attempt: Attempt, answer: &Answer) {
        let answers = routes.iter().map(|route| (route, attempt, answer.clone()));
        self.answers.extend(answers);
    }

    fn is_settled(&self) -> bool {
        self.left.is_empty() && self.blocked.is_none()
    }

    /// What is left of it, for this attempt.
    fn messages(&self, attempt: u32, now: Instant) -> impl Iterator<Item = Message> {
        // An earlier owner may have tried it.
        let is_live = attempt == 1 && self.new_until.is_some_and(|until| now < until);
        self.left.iter().map(move |(_, message)| Message {
            attempt,
            is_live,
            ..message.clone()
        })
    }

    /// What is written of its row, if anything is.
    fn answered(&self, stream: &Stream) -> Option<Answered> {
        let row = self.row.as_ref().filter(|_| !self.answers.is_empty())?;
        let mut answered = Answered::new(row, Attempts::default());
        answered.outcome.event = self.event.clone();
        for (route, attempt, answer) in &self.answers {
            answered.attempts.add(*route, *attempt);
            let fate = stream.sink.conclude(row, *route, *attempt, answer.clone());
            answered.add(*route, fate);
        }
        Some(answered)
    }
}

/// How many of these rows go together, by how many messages they have, and how many messages that is, where so many fit: whole rows, or of
/// one that is too much by itself a part.
fn whole(rows: impl Iterator<Item = usize>, fits: usize) -> (usize, usize) {
    let (mut count, mut messages) = (0, 0);
    for more in rows {
        match messages + more > fits {
            true if messages == 0 => return (count + 1, fits),
            true => break,
            false => (count, messages) = (count + 1, messages + more),
        }
    }
    (count, messages)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_go_as_a_whole_and_one_that_is_too_much_in_parts() {
        for (rows, fits, expected) in [
            (&[2, 2, 2][..], 6, (3, 6)),
            (&[2, 2, 2], 5, (2, 4)),
            (&[2, 2, 2], 2, (1, 2)),
            (&[2, 2, 2], 1, (1, 1)),
            (&[3, 1], 2, (1, 2)),
            // Those without a message go along.
            (&[0, 1, 0, 1], 1, (3, 1)),
            (&[0, 2], 1, (2, 1)),
            (&[0, 0], 0, (2, 0)),
        ] {
            assert_eq!(
                whole(rows.iter().copied(), fits),
                expected,
                "{rows:?} {fits}"
            );
        }
    }
}

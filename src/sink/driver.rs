//! Gives a sink of the application's own what comes, many at once, and finds the one that fails.
//!
//! ```text
//!   deliver ──► queue ──► batch ──► Sink::deliver ──┬─ answered ──► next batch
//!   deliver ──►                         ▲           └─ failed
//!                                       │                │
//!                                    halves ◄────────────┴── alone: it is the one. Rest; what came with it goes later
//! ```
//!
//! Before that a batch is cut to what the sink takes at once, and to what may go of a backlog ([`pacing`]). Who keeps an order of
//! his own gives his batches beside the queue; they take turns with those from it.
//!
//! One batch at a time, from one task: the order within a row is kept, and a sink that hangs holds up nobody else. Only handlers in the
//! service are called for many messages at a time, each by itself. A message that fails is settled as owed and has to come again; it is not
//! kept here.

mod throttle;

use std::{
    iter,
    ops::{Deref, Range},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
    time::Duration,
};

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    sync::{Mutex, mpsc, oneshot, watch},
    time::Instant,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::throttle::{AT_ONCE, Pacing};
use super::{
    Answer, Destination, Open, Sink, Verdict,
    attempt::{Fault, attempt},
};
use crate::{
    error::BoxError,
    model::{clock::at, lock::locked, row::now, settings::Settings},
    telemetry::log::Reports,
};
use crate::{
    model::{
        pause::{Halt, Pause},
        rate_limit::Safety,
        retry::SinkOptions,
        sink::Kind,
    },
    routing::message::Message,
};

/// The most messages of one batch.
const MOST: usize = 100;

/// How long a sink rests after it failed for the first time.
pub(crate) const LEAST_REST: Duration = Duration::from_millis(100);

/// The longest a sink may ask to be left alone.
pub(crate) const LONGEST_REST: Duration = Duration::from_secs(86_400);

/// What is said of a message that was not tried.
const HELD_BACK: &str = "held back, the sink takes nothing at the moment";

/// Why a backlog goes slowly.
const LIMITED: &str =
    "what has waited for the sink is sent slowly, as its limits after an outage say";

/// The worker says this of a message that it took back before its turn.
const WITHDRAWN: &str = "its turn did not come before the right to deliver it ended";

/// Any sink, whatever its type.
pub(crate) trait Erased: Send + Sync {
    fn deliver<'a>(&'a self, batch: &'a [Message])
    -> BoxFuture<'a, Result<Vec<Verdict>, BoxError>>;

    fn at_once(&self, batch: &[Message]) -> usize;

    fn safety(&self) -> Option<Safety>;
}

impl<S: Sink> Erased for S {
    fn deliver<'a>(
        &'a self,
        batch: &'a [Message],
    ) -> BoxFuture<'a, Result<Vec<Verdict>, BoxError>> {
        Sink::deliver(self, batch).boxed()
    }

    fn at_once(&self, batch: &[Message]) -> usize {
        Sink::at_once(self, batch)
    }

    fn safety(&self) -> Option<Safety> {
        Sink::safety(self)
    }
}

/// A handle to a sink of the application's own, whose loop runs for as long as one exists.
#[derive(Clone)]
pub(crate) struct Batched {
    shared: Arc<Shared>,
    queue: mpsc::UnboundedSender<Queued>,
    /// Cancelled when its loop has ended.
    ended: CancellationToken,
    _last: Arc<DropGuard>,
}

/// What its handles and its loop share.
pub(crate) struct Shared {
    name: Arc<str>,
    sink: Arc<dyn Erased>,
    /// Held while a batch is with the sink, whether it comes from the queue or from who keeps an order of his own. What may leave is found out,
    /// counted and sent in one turn, so that a limit is that of all together.
    turn: Mutex<()>,
    /// Of all that it is given, by whomever.
    pacing: std::sync::Mutex<Pacing>,
    /// What it takes, besides a pause that it has not seen yet.
    open: watch::Sender<Open>,
    halt: watch::Sender<Halt>,
    /// How often what was under way was cut.
    cuts: watch::Sender<u64>,
    /// Why it failed last, if it has accepted nothing since.
    reason: std::sync::Mutex<Option<String>>,
    kind: Kind,
    timeout: Duration,
}

struct Queued {
    /// Whoever takes it first decides: the loop delivers it, or its worker withdraws it.
    message: Arc<std::sync::Mutex<Option<Message>>>,
    answer: oneshot::Sender<Answer>,
    /// How many cuts there were when it came: with the next it may not leave any more.
    cuts: u64,
}

impl Batched {
    /// The handle and its loop.
    pub(crate) fn new(
        name: &str,
        sink: Arc<dyn Erased>,
        options: &SinkOptions,
        settings: &Settings,
    ) -> (Self, BoxFuture<'static, ()>) {
        let safety = options.safety.unwrap_or_else(|| sink.safety());
        let shared = Arc::new(Shared {
            name: name.into(),
            sink,
            turn: Mutex::default(),
            pacing: std::sync::Mutex::new(Pacing::new(safety, now())),
            open: watch::Sender::new(Open::All),
            halt: watch::Sender::new(Halt::Runs),
            cuts: watch::Sender::new(0),
            reason: std::sync::Mutex::default(),
            kind: options.kind,
            timeout: options.timeout.unwrap_or(settings.sink_timeout),
        });
        let (queue, inbox) = mpsc::unbounded_channel();
        let stop = CancellationToken::new();
        let feeding = Feeding {
            shared: shared.clone(),
            inbox,
            longest: settings.interval.max(LEAST_REST),
            until: None,
            failures: 0,
            most: MOST,
            reports: Reports::default(),
        };
        let ended = CancellationToken::new();
        let ending = ended.clone().drop_guard();
        let batched = Self {
            shared,
            queue,
            ended,
            _last: Arc::new(stop.clone().drop_guard()),
        };
        let until_unused = async move {
            let _ending = ending;
            // None where the last handle was dropped.
            let _ = stop.run_until_cancelled(feeding.run()).await;
        };
        (batched, until_unused.boxed())
    }

    /// What is said of a message that its loop has dropped: why the sink takes nothing, if that is known.
    fn held_back(&self) -> Answer {
        if self.ended.is_cancelled() {
            return Answer::busy("the loop of this sink has died");
        }
        let usual = match *self.shared.open.borrow() {
            Open::New => LIMITED,
            Open::Nothing | Open::All => HELD_BACK,
        };
        let reason = locked(&self.shared.reason).clone();
        Answer::busy(reason.unwrap_or_else(|| usual.to_owned()))
    }
}

impl Deref for Batched {
    type Target = Shared;

    fn deref(&self) -> &Shared {
        &self.shared
    }
}

impl Destination for Batched {
    fn deliver(&self, message: Message) -> BoxFuture<'_, Answer> {
        let (answer, mut answered) = oneshot::channel();
        let term = message.term.clone();
        let message = Arc::new(std::sync::Mutex::new(Some(message)));
        let queued = Queued {
            message: message.clone(),
            answer,
            cuts: self.shared.cuts(),
        };
        // Refused, it is dropped, and with it whoever could answer.
        let _ = self.queue.send(queued);
        let answer = async move {
            tokio::select! {
                biased;
                answer = &mut answered => return answer.unwrap_or_else(|_| self.held_back()),
                () = term.ended() => {}
            }
            // Another replica may send the row now.
            let is_withdrawn = locked(&message).take().is_some();
            match is_withdrawn {
                true => Answer::busy(WITHDRAWN),
                false => answered.await.unwrap_or_else(|_| self.held_back()),
            }
        };
        answer.boxed()
    }

    fn open(&self) -> watch::Receiver<Open> {
        self.shared.open.subscribe()
    }

    fn ended(&self) -> &CancellationToken {
        &self.ended
    }

    fn cut(&self) {
        self.shared.cuts.send_modify(|cuts| *cuts += 1);
    }
}

impl Shared {
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// How often it was cut: what is under way then is cut by the next.
    pub(crate) fn cuts(&self) -> u64 {
        *self.cuts.borrow()
    }

    /// This replica takes over rows that another has delivered until now.
    pub(crate) fn takes_over(&self) {
        locked(&self.pacing).begins_anew(now());
    }

    /// The destination is down, as who keeps an order of his own has found out.
    pub(crate) fn is_down(&self) {
        locked(&self.pacing).is_down();
    }

    /// A pause that its destination asked for and that nobody knows of but this process.
    pub(crate) fn asked(&self) -> Option<Pause> {
        match &*self.halt.borrow() {
            Halt::Asked(pause) => Some(pause.clone()),
            Halt::Runs | Halt::Stands => None,
        }
    }

    /// Waits until there is one. Cancel safe.
    pub(crate) async fn asks(&self) {
        let is_asked = |halt: &Halt| matches!(halt, Halt::Asked(_));
        // The sender lives as long as this.
        let _ = self.halt.subscribe().wait_for(is_asked).await;
    }

    /// Waits until it is not paused. Cancel safe.
    pub(crate) async fn runs(&self) {
        let runs = |halt: &Halt| *halt == Halt::Runs;
        let _ = self.halt.subscribe().wait_for(runs).await;
    }

    fn is_running(&self) -> bool {
        *self.halt.borrow() == Halt::Runs
    }

    /// Whether it is paused, as the replicas have it. What its destination asks for stays until it is written down.
    pub(crate) fn paused(&self, is_paused: bool) {
        self.halt.send_if_modified(|halt| {
            match (is_paused, &*halt) {
                (true, Halt::Runs | Halt::Asked(_)) => *halt = Halt::Stands,
                (false, Halt::Stands) => {
                    // Before anything can leave: the operator has decided for all replicas, whichever of them was told to pause.
                    locked(&self.pacing).is_resumed(now());
                    *halt = Halt::Runs;
                }
                _ => return false,
            }
            true
        });
        // Its loop opens it again.
        if is_paused {
            self.opens(Open::Nothing);
        }
    }

    /// Takes nothing until it is resumed: its destination asks for that, or an operator is to decide about a backlog.
    fn pause(&self, pause: Pause) {
        let circuit = &pause.circuit;
        tracing::error!(
            sink = &*self.name,
            circuit,
            reason = pause.reason,
            advice_seconds = pause.advice_seconds,
            "a sink is paused, what it is owed stays in the outbox; resume it with: \
             toa-outbox sinks resume {} --circuit {circuit}",
            self.name,
        );
        self.halt.send_modify(|halt| {
            if *halt == Halt::Runs {
                *halt = Halt::Asked(pause);
            }
        });
        self.opens(Open::Nothing);
    }

    /// Tells what it takes, if that is news.
    fn opens(&self, open: Open) {
        self.open
            .send_if_modified(|before| std::mem::replace(before, open) != open);
    }

    /// Gives these to the sink, once no other batch is with it, if they may leave then; unless it is cut, or has been since there
    /// were so many `cuts`.
    pub(crate) async fn deliver_all(
        &self,
        messages: &[Message],
        cuts: u64,
    ) -> Result<Vec<Verdict>, Fault> {
        let mut cut = self.cuts.subscribe();
        let delivered = async {
            let _turn = match self.kind {
                Kind::Sink => Some(self.turn.lock().await),
                Kind::Consumer => None,
            };
            // Whose turn it was may have taken long.
            if !hold(messages) {
                return Err(Fault::Cut);
            }
            self.leave(messages)?;
            let delivered = attempt(&*self.sink, messages, self.timeout).await;
            match &delivered {
                Ok(verdicts) => self.taken(messages, verdicts),
                Err(Fault::Unreachable(_)) => locked(&self.pacing).is_away(messages),
                Err(_) => {}
            }
            delivered
        };
        tokio::select! {
            biased;
            _ = cut.wait_for(|&now| now != cuts) => Err(Fault::Cut),
            delivered = delivered => delivered,
        }
    }

    /// Whether these may leave now; if so, they have been counted.
    fn leave(&self, messages: &[Message]) -> Result<(), Fault> {
        if !self.is_running() {
            return Err(Fault::Paused);
        }
        let left = locked(&self.pacing).leave(Instant::now(), messages);
        if left == Err(Fault::Paused) {
            self.pause(Pause::new(None, AT_ONCE.into(), None));
        }
        left
    }

    /// Pauses the sink where its destination asks for that, or an operator is to see a canary first. Before anyone else has his turn, so that
    /// nothing follows.
    fn taken(&self, messages: &[Message], verdicts: &[Verdict]) {
        for (message, verdict) in messages.iter().zip(verdicts) {
            let pause = match verdict {
                Verdict::Accepted | Verdict::Duplicate => {
                    let reason = locked(&self.pacing).taken(message, now());
                    reason.map(|reason| Pause::new(None, reason.into(), None))
                }
                Verdict::Paused {
                    reason,
                    circuit,
                    after,
                } => Some(Pause::new(circuit.clone(), reason.clone(), *after)),
                _ => None,
            };
            if let Some(pause) = pause {
                // The first one counts. What is said of the others asks for the same.
                return self.pause(pause);
            }
        }
    }

    /// How many of these go together, from the first on; at least one.
    pub(crate) fn fitting(&self, messages: &[Message]) -> usize {
        let most = locked(&self.pacing).together(messages);
        let at_once = || self.sink.at_once(&messages[..most]);
        // One that panics is asked for all of them, and is halved if it does not take them.
        let count = catch_unwind(AssertUnwindSafe(at_once)).unwrap_or(most);
        count.clamp(1, most)
    }
}

/// The loop of one sink.
struct Feeding {
    shared: Arc<Shared>,
    inbox: mpsc::UnboundedReceiver<Queued>,
    /// The longest it rests of its own accord.
    longest: Duration,
    /// When its rest is over.
    until: Option<Instant>,
    /// How often it has failed since it last accepted something.
    failures: u32,
    /// The most messages that go together: fewer while [one of them may be to blame](Self::narrow).
    most: usize,
    reports: Reports,
}

impl Feeding {
    async fn run(mut self) {
        let mut queued = Vec::with_capacity(MOST);
        let mut halt = self.shared.halt.subscribe();
        let shared = self.shared.clone();
        let mut calls = FuturesUnordered::new();
        loop {
            let room = locked(&self.shared.pacing).until();
            let free = MOST - calls.len();
            tokio::select! {
                biased;
                () = at(self.until) => self.wake(),
                () = at(room) => self.wake(),
                _ = halt.changed() => self.wake(),
                Some((mut batch, delivered)) = calls.next() => match delivered {
                    Ok(verdicts) => self.take(&mut batch, 0..1, verdicts),
                    Err(Fault::Failed(reason)) => self.take(&mut batch, 0..1, vec![Verdict::Failed(reason)]),
                    // The handler was not called, or was cut off. The row still owes the message.
                    Err(_) => {}
                },
                count = self.inbox.recv_many(&mut queued, free), if free > 0 => match self.shared.kind {
                    _ if count == 0 => return,
                    Kind::Sink => self.once(queued.drain(..)).await,
                    Kind::Consumer => for queued in queued.drain(..) {
                        let batch = self.batch(iter::once(queued));
                        if self.until.is_none() && !batch.messages.is_empty() {
                            let shared = &shared;
                            calls.push(async move {
                                let delivered = shared.deliver_all(&batch.messages, batch.cuts).await;
                                (batch, delivered)
                            });
                        }
                    }
                }
            }
        }
    }

    /// Makes a batch of those that may still leave.
    fn batch(&self, queued: impl Iterator<Item = Queued>) -> Batch {
        let cuts = self.shared.cuts();
        let taken = queued.filter_map(|queued| {
            let message = locked(&queued.message).take()?;
            let may_leave = queued.cuts == cuts && message.term.holds();
            may_leave.then_some((message, Some(queued.answer)))
        });
        let mut taken: Vec<_> = taken.collect();
        // Not one by one, where new and old come by turns. Those of a row stay as they are.
        {
            let pacing = locked(&self.shared.pacing);
            taken.sort_by_key(|(message, _)| !pacing.is_fresh(message));
        }
        let (messages, answers) = taken.into_iter().unzip();
        Batch {
            messages,
            answers,
            cuts,
        }
    }

    /// Delivers a batch, in parts where it fails.
    async fn once(&mut self, queued: impl Iterator<Item = Queued>) {
        let mut batch = self.batch(queued);
        let mut parts = Vec::new();
        parts.push(0..batch.messages.len());
        while let Some(mut part) = parts.pop() {
            let is_open = self.until.is_none() && self.shared.is_running();
            let may_leave = is_open && hold(&batch.messages[part.clone()]);
            if part.is_empty() || !may_leave {
                // Dropped with the batch.
                continue;
            }
            let fitting = self.shared.fitting(&batch.messages[part.clone()]);
            let end = part.start + fitting.min(self.most);
            parts.push(end..part.end);
            part.end = end;
            let messages = &batch.messages[part.clone()];
            match self.shared.deliver_all(messages, batch.cuts).await {
                Ok(verdicts) => self.take(&mut batch, part, verdicts),
                Err(Fault::Cut) => return,
                // What waits is dropped with the batch.
                Err(Fault::Later(_) | Fault::Paused) => {
                    self.tell();
                    if *self.shared.open.borrow() == Open::New {
                        let sink = &*self.shared.name;
                        self.reports.first(LIMITED, |times| {
                            tracing::info!(sink, times, "{LIMITED}");
                        });
                    }
                }
                Err(Fault::Unreachable(reason)) => {
                    self.rest(&reason, None);
                    break;
                }
                Err(Fault::Failed(_) | Fault::Rejected(_)) if part.len() > 1 => {
                    let middle = part.start + part.len() / 2;
                    parts.push(middle..part.end);
                    parts.push(part.start..middle);
                }
                Err(Fault::Rejected(reason)) => batch.settle(part.start, Answer::Rejected(reason)),
                Err(Fault::Failed(reason)) => {
                    locked(&self.shared.pacing).failed(&batch.messages[part.start]);
                    self.rest(&reason, None);
                    batch.settle(part.start, Answer::Failed(reason));
                }
            }
        }
    }

    fn take(&mut self, batch: &mut Batch, part: Range<usize>, verdicts: Vec<Verdict>) {
        let is_untaken =
            |verdict: &Verdict| matches!(verdict, Verdict::Failed(_) | Verdict::Busy { .. });
        // What is said of all of a batch is said of the destination, not of each message.
        let is_whole = verdicts.iter().all(is_untaken);
        let is_each = verdicts.len() == 1 || !is_whole;
        let took = |verdict: &Verdict| matches!(verdict, Verdict::Accepted | Verdict::Duplicate);
        if verdicts.iter().any(took) {
            self.failures = 0;
            *locked(&self.shared.reason) = None;
            self.most = MOST.min(self.most * 2);
        }
        let mut rest = None;
        if is_whole {
            locked(&self.shared.pacing).failed(&batch.messages[part.start]);
            let is_vague = |verdict: &Verdict| matches!(verdict, Verdict::Busy { after: None, .. });
            if verdicts.iter().all(is_vague) {
                rest = self.narrow(&batch.messages[part.clone()]);
            }
            let troubles = verdicts.iter().filter_map(|verdict| match verdict {
                Verdict::Failed(reason) => Some((reason, None)),
                Verdict::Busy { reason, after } => Some((reason, *after)),
                _ => None,
            });
            // One failure of the sink, however many messages it is said of.
            if let Some((reason, after)) = troubles.max_by_key(|(_, after)| *after) {
                self.rest(reason, after);
            }
        }
        for (index, verdict) in part.zip(verdicts) {
            let answer = match verdict {
                Verdict::Accepted | Verdict::Duplicate => Answer::Accepted,
                Verdict::Rejected(reason) => Answer::Rejected(reason),
                Verdict::Failed(reason) if is_each => Answer::Failed(reason),
                // The destination does not mean the others, so this message alone waits.
                Verdict::Busy { reason, after } if !is_whole => {
                    let rest = after.unwrap_or(self.longest);
                    Answer::resting(rest.clamp(LEAST_REST, LONGEST_REST), reason)
                }
                // It spoke of itself.
                Verdict::Failed(reason)
                | Verdict::Busy { reason, .. }
                | Verdict::Paused { reason, .. } => Answer::Busy { reason, rest },
            };
            batch.settle(index, answer);
        }
    }

    /// The destination takes none of these messages, and blames itself, but does not say for how long. One message may be the cause all the same,
    /// such as one that a firewall does not let through, and all others would wait behind it. So half as many go together next. If there was only
    /// one, it lets the others go first: this returns for how long it waits.
    fn narrow(&mut self, refused: &[Message]) -> Option<Duration> {
        self.most = (refused.len() / 2).max(1);
        let [message] = refused else {
            return None;
        };
        let least = self.usual_rest() * 2;
        // The destination has just taken other messages, and refuses this one not for the first time.
        let is_to_blame = self.failures == 0 && !message.is_live;
        Some(match is_to_blame {
            true => least.max(self.longest),
            false => least,
        })
    }

    /// How long it rests of its own accord if it fails now.
    fn usual_rest(&self) -> Duration {
        let usual = LEAST_REST.saturating_mul(1 << self.failures.min(16));
        usual.min(self.longest)
    }

    /// Takes nothing for a while.
    fn rest(&mut self, reason: &str, asked: Option<Duration>) {
        // It rests already: this is the answer of a handler's call that began before.
        if self.until.is_some() {
            return;
        }
        let usual = self.usual_rest();
        let rest = asked.map_or(usual, |asked| asked.clamp(LEAST_REST, LONGEST_REST));
        self.failures = self.failures.saturating_add(1);
        *locked(&self.shared.reason) = Some(reason.to_owned());
        self.until = Some(Instant::now() + rest);
        self.tell();
        let sink = self.shared.name.clone();
        self.reports.alike(reason, |times| {
            tracing::warn!(
                sink = &*sink,
                reason,
                times,
                "a sink failed and rests; what it is owed stays in the outbox"
            );
        });
    }

    /// Takes messages again, if neither its rest nor a pause is in the way.
    fn wake(&mut self) {
        self.until = self.until.filter(|&until| Instant::now() < until);
        locked(&self.shared.pacing).wake(Instant::now());
        self.tell();
    }

    /// Has those who hand over messages know what is taken.
    fn tell(&self) {
        let is_up = self.until.is_none() && self.shared.is_running();
        let open = match (is_up, locked(&self.shared.pacing).until()) {
            (false, _) => Open::Nothing,
            (true, Some(_)) => Open::New,
            (true, None) => Open::All,
        };
        let is_open_again = *self.shared.open.borrow() == Open::Nothing && open != Open::Nothing;
        if is_open_again {
            locked(&self.shared.pacing).begins_anew(now());
        }
        self.shared.opens(open);
    }
}

/// Messages, and who waits for an answer. A message that has none when this is dropped was [held back](Batched::held_back).
struct Batch {
    messages: Vec<Message>,
    answers: Vec<Option<oneshot::Sender<Answer>>>,
    cuts: u64,
}

impl Batch {
    fn settle(&mut self, index: usize, answer: Answer) {
        if let Some(waits) = self.answers[index].take() {
            // Nobody waits who was stopped meanwhile.
            let _ = waits.send(answer);
        }
    }
}

/// Whether all of these may be handed over now. What was tried before may have taken long.
fn hold(messages: &[Message]) -> bool {
    messages.iter().all(|message| message.term.holds())
}

#[cfg(test)]
mod tests;

//! The state of all tenants, for `status` and the console. It needs no running relay.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use serde::Serialize;
use toa_outbox_core::{
    error::Result,
    lease::{group::snapshot::MembershipSnapshot, tenants::ALL_TENANTS},
    model::{
        issue::{Issue, IssueKind, Severity},
        pause::Pause,
    },
    routing::tenant::Tenant,
    store::backlog::BacklogStats,
    telemetry::command::{CliCommand, select_tenant},
    util::{clock::format_secs, text::plural},
};

use super::{
    directory::Directory,
    survey::{OutboxSurvey, Survey, SurveyLimits},
};
use crate::{
    health::sink::{MAX_COUNT, reported},
    registry::{Registry, RegistrySnapshot, SinkRecord, moved::Move},
};

/// No rolling deploy lasts this long without an instance joining or leaving.
const MAX_DEPLOY_PAUSE: Duration = Duration::from_mins(10);

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Overview {
    pub total: Counts,
    pub sinks: Vec<SinkSummary>,
    /// The worst first: those with a problem, then by the age of their backlog and by dead letters.
    pub tenants: Vec<TenantSummary>,
    /// What concerns more than one tenant.
    pub issues: Vec<Issue>,
    /// The longest time since a running instance has swept a tenant.
    pub sweep_age_seconds: Option<u64>,
}

#[derive(Clone, Copy, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Counts {
    pub backlog: u64,
    pub oldest_seconds: Option<u64>,
    pub dead: u64,
    /// Whether counting has stopped at its limit in some outbox.
    pub more: bool,
}

#[derive(Serialize)]
pub struct SinkSummary {
    pub sink: String,
    /// The live instances that run it.
    pub instances: usize,
    pub paused: Option<Pause>,
    #[serde(flatten)]
    pub counts: Counts,
}

#[derive(Serialize)]
pub struct TenantSummary {
    pub tenant: String,
    #[serde(flatten)]
    pub counts: Counts,
    /// What keeps its events from being delivered.
    pub problem: Option<String>,
}

impl Counts {
    fn of(backlog: &BacklogStats, dead: u64) -> Self {
        Self {
            backlog: backlog.rows,
            oldest_seconds: backlog.oldest.as_ref().map(|it| it.due_for().as_secs()),
            dead,
            more: backlog.rows.max(dead) >= MAX_COUNT,
        }
    }

    fn add(&mut self, other: Self) {
        self.backlog += other.backlog;
        self.oldest_seconds = self.oldest_seconds.max(other.oldest_seconds);
        self.dead += other.dead;
        self.more |= other.more;
    }
}

impl TenantSummary {
    /// Returns `false` for a database whose name no tenant can have.
    pub fn is_served(&self) -> bool {
        Tenant::parse(&self.tenant).is_some()
    }

    pub fn needs_attention(&self) -> bool {
        self.problem.is_some() || self.counts.backlog > 0 || self.counts.dead > 0
    }
}

impl Overview {
    /// Fails only if the home is unreadable. An unreadable tenant has a problem.
    pub async fn load(directory: &Directory) -> Result<Self> {
        let inspections = directory.visit(inspect).await?;
        let snapshot = Registry::new(directory.home()).load_optional().await?;
        let membership = MembershipSnapshot::load(directory.home()).await?;

        let mut reported = BTreeMap::new();
        for (_, issue) in snapshot.tenant_issues() {
            reported.entry(issue.tenant).or_insert(issue.reason);
        }

        let mut overview = Self {
            total: Counts::default(),
            sinks: Vec::new(),
            tenants: Vec::new(),
            issues: shared_issues(&snapshot, &membership),
            sweep_age_seconds: snapshot.sweep_age().map(|age| age.as_secs()),
        };
        for sink in snapshot.sink_names() {
            overview.sinks.push(SinkSummary {
                sink: sink.to_owned(),
                instances: membership.live_instances(sink).len(),
                paused: snapshot.paused.get(sink).cloned(),
                counts: Counts::default(),
            });
        }
        for (tenant, inspection) in inspections {
            let (survey, problem) =
                inspection.unwrap_or_else(|error| (Survey::default(), Some(error.to_string())));
            let reported = reported.get(tenant.as_str()).map(ToString::to_string);
            overview.add(&tenant, &survey, problem.or(reported));
        }
        for name in directory.list().await?.misnamed {
            overview.tenants.push(TenantSummary {
                tenant: name,
                counts: Counts::default(),
                problem: Some(format!("it is not served; expected {}", Tenant::EXPECTED)),
            });
        }

        overview.tenants.sort_by_key(
            |TenantSummary {
                 counts, problem, ..
             }| { Reverse((problem.is_some(), counts.oldest_seconds, counts.dead)) },
        );
        Ok(overview)
    }

    fn add(&mut self, tenant: &Tenant, survey: &Survey, mut problem: Option<String>) {
        let has_run = !self.sinks.is_empty();
        let mut counts = Counts::default();
        for outbox in &survey.outboxes {
            let dead = outbox.sinks.iter().map(|sink| sink.dead).sum();
            counts.add(Counts::of(&outbox.backlog, dead));

            for sink in &outbox.sinks {
                let name = &sink.name;
                match self.sinks.iter_mut().find(|it| it.sink == *name) {
                    Some(shared) => {
                        shared.counts.add(Counts::of(&sink.backlog, sink.dead));
                        if sink.is_paused && shared.paused.is_none() {
                            problem.get_or_insert(format!("sink {name} is paused for it"));
                        }
                    }
                    None if has_run => {
                        problem.get_or_insert(format!(
                            "its rows wait for sink {name}, which is registered only in its own \
                             database"
                        ));
                    }
                    None => {}
                }
            }
        }

        self.total.add(counts);
        self.tenants.push(TenantSummary {
            tenant: tenant.to_string(),
            counts,
            problem: problem.map(|problem| select_tenant(&problem, tenant.as_str())),
        });
    }

    /// Returns the number of tenants with a problem.
    pub fn count_failing(&self) -> usize {
        self.tenants
            .iter()
            .filter(|it| it.problem.is_some())
            .count()
    }

    /// Returns one sentence about the tenants and their backlog.
    pub fn headline(&self) -> String {
        let tenants = plural(self.tenants.len(), "tenant");
        let problems = match self.count_failing() {
            0 => "none".to_owned(),
            count => count.to_string(),
        };

        let more = if self.total.more { "at least " } else { "" };
        let backlog = match self.total.oldest_seconds {
            Some(age) => {
                let rows = plural(self.total.backlog, "row");
                format!(
                    "The backlog has {more}{rows}, the oldest from {} ago",
                    format_secs(age)
                )
            }
            None => "There is no backlog".to_owned(),
        };
        format!("{tenants}, {problems} with a problem. {backlog}.")
    }
}

/// Returns the survey of a tenant, and the problem that it shows.
async fn inspect(registry: Registry) -> Result<(Survey, Option<String>)> {
    let snapshot = registry.load_new().await?;
    let limits = SurveyLimits {
        horizon: Duration::ZERO,
        max_count: MAX_COUNT,
    };
    let survey = Survey::take(&registry, &snapshot, limits).await?;

    // Until a relay has run in the home, it is unknown which events its sinks select.
    let adoption = if snapshot.inherits_any() {
        snapshot.check_adoption()
    } else {
        snapshot.check_home()
    };
    if let Err(error) = registry.check_handed_over(&snapshot).await.and(adoption) {
        return Ok((survey, Some(error.to_string())));
    }

    let moved = survey
        .outboxes
        .iter()
        .find_map(|it| snapshot.moved(&it.table));
    let problem = moved.map(|moved| format!("{}; {}", moved.cause(), Move::REMEDY));
    let confused = |it: &OutboxSurvey| snapshot.check_distinct(&it.table).err();
    let problem = problem
        .or_else(|| Some(survey.outboxes.iter().find_map(confused)?.to_string()))
        .or_else(|| find_reserved(&survey, &snapshot));
    Ok((survey, problem))
}

/// Describes a backlog that only a relay with a `[[component]]` table may deliver.
fn find_reserved(survey: &Survey, snapshot: &RegistrySnapshot) -> Option<String> {
    let outboxes = survey.outboxes.iter().filter(|it| it.backlog.rows > 0);
    let mut records = outboxes.flat_map(|it| snapshot.records(&it.table).into_owned());
    let SinkRecord { sink, outbox, .. } =
        records.find(|it| it.is_declared() && !it.is_removed())?;

    let release = CliCommand::new("sinks remove")
        .arg(&sink)
        .option("--outbox", &outbox);
    Some(format!(
        "sink {sink} of {outbox} is reserved for a relay that has declared it; if that is retired, \
         run `{release}`"
    ))
}

/// Returns the issues of the sinks and of the instances, which all tenants share.
fn shared_issues(snapshot: &RegistrySnapshot, membership: &MembershipSnapshot) -> Vec<Issue> {
    let mut issues = Vec::new();
    for sink in snapshot.sink_names() {
        let subject = format!("sink {sink}");
        let mut add = |kind, severity, cause: String, remedy: String| {
            issues.push(Issue {
                sink: Some(sink.to_owned()),
                ..Issue::new(kind, severity, &subject, cause, remedy)
            });
        };

        if let Some(pause) = snapshot.paused.get(sink) {
            let cause = format!("paused for all tenants: {}", pause.reason);
            let remedy = format!("run `{}`", pause.resume_command(sink));
            add(IssueKind::Paused, Severity::Warning, cause, remedy);
        }
        if membership.live_instances(sink).is_empty() {
            let cause = "no instance runs it, so the rows of all tenants wait for it".into();
            let remedy = format!("start one, or run `toa-outbox sinks remove {sink}`");
            add(IssueKind::Unserved, Severity::Error, cause, remedy);
        }
        if membership.declarations(ALL_TENANTS, sink) > 1 {
            let group = membership.groups.get(sink);
            let is_lasting = group.is_some_and(|group| group.epoch_age > MAX_DEPLOY_PAUSE);
            let severity = if is_lasting {
                Severity::Error
            } else {
                Severity::Warning
            };
            let cause = "its instances differ in their `tenants` or their sinks, so some tenants \
                         may not be served";
            let remedy = "finish the deploy, or give all instances the same configuration";
            add(
                IssueKind::DeclarationConflict,
                severity,
                cause.into(),
                remedy.into(),
            );
        }

        let own = snapshot.issues(ALL_TENANTS, sink, membership);
        issues.extend(own.map(|issue| reported(sink, &issue.scope, &issue.reason, issue.fault)));
    }
    issues
}

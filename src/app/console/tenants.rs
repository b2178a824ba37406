//! What the pages of a home show about all of its tenants.

use std::{fmt::Display, sync::Arc};

use maud::{Markup, html};
use serde_json::{Value, json};
use toa_outbox_core::{
    error::Result,
    model::issue::Severity,
    util::{clock::format_secs, text::plural},
};
use toa_outbox_relay::{
    admin::invalid_arg,
    tenants::overview::{Overview, TenantSummary},
};

use super::{
    Console,
    auth::Session,
    form::{Fields, TENANT_PARAM, url},
    issues::{render_issues, render_text},
    sinks::{
        self,
        summary::{backlog, oldest, refresh_secs, sink_table},
    },
    view::{self, View, button, empty_state, format_number, stat_tile, table},
};

/// How many tenants the overview lists.
const MAX_WORST: usize = 20;

/// The Tenants page: all whose name contains `name`, the worst first.
pub(super) struct TenantList {
    overview: Arc<Overview>,
    name: String,
}

impl View for TenantList {
    const PAGE: &str = "/tenants";

    async fn load(console: &Console, fields: &Fields) -> Result<Self> {
        fields.expect_only(&["name"])?;
        let Some(overview) = console.tenants_overview().await? else {
            let problem = "only a console with `tenants` has this page, and it takes no tenant";
            return Err(invalid_arg("page", Self::PAGE, problem));
        };

        let name = fields.get_owned("name").unwrap_or_default();
        Ok(Self { overview, name })
    }

    fn refresh_secs(&self) -> Option<u32> {
        Some(refresh_secs(&self.overview))
    }

    fn to_json(&self) -> impl Display {
        json!(self.tenants())
    }

    fn render(&self, _: &Session) -> Markup {
        let tenants = self.tenants();
        html! {
            form.search action="/tenants" {
                label { "Name contains" input name="name" value=(self.name) size="24"; }
                button { "Search" }
            }
            @if tenants.is_empty() {
                (empty_state("No such tenants. To find a row by its own id or its key, open its tenant first."))
            } @else {
                (tenant_table(tenants))
            }
        }
    }
}

impl TenantList {
    fn tenants(&self) -> Vec<&TenantSummary> {
        let tenants = self.overview.tenants.iter();
        tenants
            .filter(|it| it.tenant.contains(&self.name))
            .collect()
    }
}

fn worst(overview: &Overview) -> Vec<&TenantSummary> {
    let tenants = overview.tenants.iter();
    tenants
        .filter(|it| it.needs_attention())
        .take(MAX_WORST)
        .collect()
}

pub(super) fn to_json(overview: &Overview) -> Value {
    json!({
        "count": overview.tenants.len(),
        "failing": overview.count_failing(),
        "total": overview.total,
        "sinks": overview.sinks,
        "worst": worst(overview),
        "issues": overview.issues,
        "sweepAgeSeconds": overview.sweep_age_seconds,
    })
}

pub(super) fn render_verdict(overview: &Overview) -> Markup {
    let has_warning = overview.count_failing() > 0 || overview.total.dead > 0;
    let severities = overview.issues.iter().map(|issue| issue.severity);
    let severity = severities
        .chain(has_warning.then_some(Severity::Warning))
        .max();
    view::verdict(&overview.headline(), severity)
}

pub(super) fn render_overview(overview: &Overview) -> Markup {
    let total = &overview.total;
    let failing = overview.count_failing() as u64;
    let warning = |count: u64| (count > 0).then_some(Severity::Warning);
    let issues: Vec<_> = overview.issues.iter().collect();
    let worst = worst(overview);

    html! {
        div.stat-tiles {
            (stat_tile("/tenants", "Tenants with a problem", &format_number(failing), warning(failing)))
            (stat_tile("/tenants", "Backlog", &backlog(total), None))
            (stat_tile("/tenants", "Oldest in backlog", &oldest(total), None))
            (stat_tile("/tenants", "Dead letters", &format_number(total.dead), warning(total.dead)))
        }
        (render_issues(&issues))

        h2 { "Worst tenants" }
        @if worst.is_empty() {
            (empty_state("No tenant has a problem, a backlog or a dead letter."))
        } @else {
            (tenant_table(worst))
        }
        div.actions { (button("/tenants", &format!("List {}", plural(overview.tenants.len(), "tenant")))) }

        h2 { "Sinks" }
        @if overview.sinks.is_empty() { (empty_state(sinks::NO_SINKS)) } @else { (sink_table(&overview.sinks)) }
        @if let Some(age) = overview.sweep_age_seconds {
            p.hint { "Every tenant was swept in the last " (format_secs(age)) "." }
        }
    }
}

fn tenant_table(tenants: Vec<&TenantSummary>) -> Markup {
    let cells = |summary: &TenantSummary| {
        let TenantSummary {
            tenant,
            counts,
            problem,
        } = summary;
        let link = |path, filter: &[(&str, &str)], text: &str| {
            let fields = [(TENANT_PARAM, tenant.as_str())].into_iter();
            let href = url(path, fields.chain(filter.iter().copied()));
            html! { @if summary.is_served() { a href=(href) { (text) } } @else { (text) } }
        };
        vec![
            link("/", &[], tenant),
            link("/rows", &[], &backlog(counts)),
            html! { (oldest(counts)) },
            link("/rows", &[("state", "dead")], &format_number(counts.dead)),
            html! { span { (render_text(problem.as_deref().unwrap_or("-"))) } },
        ]
    };
    let columns = ["Tenant", "Backlog", "Oldest", "Dead", "Problem"];
    table(&columns, tenants.into_iter().map(cells))
}

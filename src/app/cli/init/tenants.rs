//! `init` for a home and all of its tenants.

use futures::{StreamExt, stream};
use serde_json::json;
use toa_outbox_core::{store::DatabaseRef, util::text::plural};
use toa_outbox_relay::{registry::Registry, tenants::directory::Directory};

use super::{Init, Initializer, upgrade_others};
use crate::app::{
    cli::{
        failure::{CliError, CliResult, print_stderr},
        options::Options,
        output::{Output, progress_bar},
    },
    config::Config,
};

/// Building indexes is heavy, so few tenants are upgraded at once.
const CONCURRENCY: usize = 4;

/// Upgrades the outboxes that exist. A tenant that fails does not keep the others from it.
pub(super) async fn init_all(
    args: &Init,
    config: &Config,
    directory: &Directory,
    options: &Options,
) -> CliResult {
    directory.home().claim(&config.settings).await?;
    init_existing(args, config, directory.home()).await?;

    let tenants = directory.list().await?.tenants;
    let progress = progress_bar(tenants.len() as u64, "tenants");
    let mut results = stream::iter(&tenants)
        .map(async |tenant| {
            (
                tenant,
                init_existing(args, config, &directory.open(tenant)).await,
            )
        })
        .buffer_unordered(CONCURRENCY);

    let mut output = Output::best_effort(options.json);
    let mut failed = 0;
    while let Some((tenant, result)) = results.next().await {
        progress.inc(1);
        match result {
            Ok(outboxes) => {
                let json = json!({ "tenant": tenant.as_str(), "outboxes": outboxes });
                let text = format!("{tenant}: {} up to date", plural(outboxes, "table"));
                progress.suspend(|| output.print(&json, text))?;
            }
            Err(error) => {
                failed += 1;
                progress.suspend(|| print_stderr(&format!("{tenant}: {error}")));
            }
        }
    }
    progress.finish_and_clear();

    if failed > 0 {
        let failed = plural(failed, "tenant");
        return Err(CliError::Failed(format!(
            "{failed} could not be upgraded; fix the causes above, and repeat this"
        )));
    }
    Ok(())
}

/// Returns the number of outboxes in `database`.
async fn init_existing(
    args: &Init,
    config: &Config,
    database: &DatabaseRef,
) -> Result<usize, CliError> {
    upgrade_others(database).await?;
    let initializer = Initializer {
        args,
        config,
        database,
        snapshot: &Registry::new(database).load_optional().await?,
        copy: None,
    };

    let outboxes = initializer.select().await?;
    if !outboxes.is_empty() {
        initializer.check(&outboxes).await?;
    }
    for outbox in &outboxes {
        initializer.init(outbox).await?;
    }
    // A database without an outbox has no events, and may be the home or just dropped.
    if !outboxes.is_empty() {
        initializer.init_endpoints().await?;
    }
    Ok(outboxes.len())
}

//! Finds the table options, constraints and triggers that make the database delete unfinished rows.

use crate::{
    error::Result,
    store::{
        Hazard,
        sql::{
            connection::{
                driver::{NO_PARAMS, Record},
                handle::SqlDatabase,
            },
            dialect::Dialect,
        },
    },
};

/// The bit of `pg_trigger.tgtype` for a trigger that fires on inserts.
const ON_INSERT: u8 = 4;

/// The `pg_rewrite.ev_type` of a rule for inserts.
const INSERT_RULE: char = '3';

impl SqlDatabase {
    pub(crate) async fn find_hazards(&self, name: &str) -> Result<Vec<Hazard>> {
        // Each query returns the kind of a hazard, the name of its object, and the code of a
        // trigger or rule. MySQL's triggers cannot change their own table.
        let sql = match self.dialect {
            Dialect::Postgres => format!(
                "SELECT 'unlogged'::text, relname::text, ''::text FROM pg_class \
                 WHERE relpersistence = 'u' \
                 AND oid = ANY (to_regclass('{name}')::oid || ARRAY(SELECT inhrelid \
                 FROM pg_inherits WHERE inhparent = to_regclass('{name}'))) \
                 UNION ALL SELECT 'cascade', confrelid::regclass::text, '' FROM pg_constraint \
                 WHERE conrelid = to_regclass('{name}') AND confdeltype = 'c' AND conparentid = 0 \
                 UNION ALL SELECT 'trigger', tgname::text, prosrc FROM pg_trigger \
                 JOIN pg_proc ON pg_proc.oid = tgfoid WHERE tgrelid = to_regclass('{name}') \
                 AND (tgtype::int & {ON_INSERT}) <> 0 AND tgenabled IN ('O', 'A') \
                 UNION ALL SELECT CASE WHEN is_instead THEN 'instead' ELSE 'rule' END, \
                 rulename::text, pg_get_ruledef(oid) FROM pg_rewrite \
                 WHERE ev_class = to_regclass('{name}') AND ev_type = '{INSERT_RULE}' \
                 AND ev_enabled IN ('O', 'A')"
            ),
            Dialect::MySql => format!(
                "SELECT CAST('engine' AS binary), CAST(engine AS binary) \
                 FROM information_schema.tables WHERE table_schema = database() \
                 AND table_name = '{name}' AND engine <> 'InnoDB' \
                 UNION ALL SELECT CAST('cascade' AS binary), CAST(referenced_table_name AS binary) \
                 FROM information_schema.referential_constraints \
                 WHERE constraint_schema = database() AND table_name = '{name}' \
                 AND delete_rule = 'CASCADE'"
            ),
            Dialect::Sqlite => format!(
                "SELECT 'cascade', \"table\", '' FROM pragma_foreign_key_list('{name}') \
                 WHERE on_delete = 'CASCADE' AND seq = 0 \
                 UNION ALL SELECT 'trigger', name, sql FROM sqlite_master \
                 WHERE type = 'trigger' AND tbl_name = '{name}' COLLATE NOCASE"
            ),
        };
        let query = self.query("reading the catalog", name, &sql, NO_PARAMS);
        let records = query.await?;
        let hazards = records
            .iter()
            .filter_map(|it| self.describe_hazard(name, it));
        Ok(hazards.collect())
    }

    fn describe_hazard(&self, table: &str, record: &Record) -> Option<Hazard> {
        let object = record.text(1)?;
        let (cause, remedy) = match record.text(0)? {
            "unlogged" => (
                format!("table {object} is unlogged, so a crash or failover deletes its rows"),
                format!("run: ALTER TABLE {} SET LOGGED", self.dialect.quote(object)),
            ),
            "engine" => (
                format!("the table has the engine {object}, which can lose committed rows"),
                format!(
                    "run: ALTER TABLE {} ENGINE = InnoDB",
                    self.dialect.quote(table)
                ),
            ),
            "instead" => (
                format!("its rule {object} has DO INSTEAD, which replaces the insert of a row"),
                "drop that rule, or use DO ALSO".into(),
            ),
            kind @ ("trigger" | "rule") => {
                let schema = self.schema.as_deref().unwrap_or("public");
                if !may_delete_unfinished(record.text(2)?, schema, table) {
                    return None;
                }
                (
                    format!("its {kind} {object} deletes rows, even if they are undelivered"),
                    format!("drop that {kind}, or make it delete only rows with state = 3"),
                )
            }
            _ => (
                format!(
                    "its foreign key to {object} has ON DELETE CASCADE, which deletes undelivered \
                     rows"
                ),
                "drop that foreign key, or give it ON DELETE SET NULL".into(),
            ),
        };
        Some(Hazard { cause, remedy })
    }
}

/// Returns `true` if `code` deletes from `table` and does not contain the condition `state = 3`.
///
/// This does not parse SQL. It trusts that condition wherever it occurs, so that a false alarm
/// can be avoided.
fn may_delete_unfinished(code: &str, schema: &str, table: &str) -> bool {
    let code = code.to_lowercase().replace(['"', '`'], "");
    let code = code.replace(">=", "=").replace('=', " = ");
    let lines = code.lines().filter_map(|line| line.split("--").next());
    let is_separator = |c: char| !c.is_alphanumeric() && !"_.=<>!".contains(c);
    let words = lines.flat_map(|line| line.split(is_separator));
    let words = Vec::from_iter(words.filter(|word| !matches!(*word, "" | "only")));
    let names = [table.to_owned(), format!("{schema}.{table}")];
    let is_table = |word: &str| names.iter().any(|name| name.eq_ignore_ascii_case(word));
    let is_delete = |it: &[&str]| matches!(it, ["delete", "from", target] if is_table(target));
    let is_state = |word: &str| word == "state" || word.ends_with(".state");
    let is_finished = |it: &[&str]| matches!(it, [column, "=", "3"] if is_state(column));
    words.windows(3).any(is_delete) && !words.windows(3).any(is_finished)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delete_from_the_outbox_is_a_hazard_unless_it_selects_finished_rows() {
        for (code, expected) in [
            ("BEGIN DELETE FROM outbox WHERE id = NEW.id; END", true),
            ("delete\n from only \"public\".\"outbox\";", true),
            ("DELETE FROM outbox; -- in any state", true),
            ("DELETE FROM outbox WHERE id = NEW.id AND state=0", true),
            ("DELETE FROM outbox WHERE state <> 3 OR state != 3", true),
            ("DELETE FROM outbox WHERE state<=3 OR state <= 3", true),
            ("DELETE FROM outbox; /* state */", true),
            ("DELETE FROM outbox WHERE state=3", false),
            ("DELETE FROM outbox WHERE state >= 3", false),
            ("DELETE FROM outbox WHERE (outbox.state = 3)", false),
            ("WHEN NEW.state = 3 BEGIN DELETE FROM outbox; END", false),
            ("DELETE FROM outbox_deliveries", false),
            ("DELETE FROM archive.outbox", false),
            ("-- DELETE FROM outbox", false),
        ] {
            let actual = may_delete_unfinished(code, "public", "outbox");
            assert_eq!(actual, expected, "{code}");
        }
    }
}

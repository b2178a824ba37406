//! What operators call an outbox.
//!
//! Text for people uses the outbox's name, such as `shop.orders`. The table or collection is its
//! identity in the registry and in JSON. It is shown only to tell apart outboxes that share a name,
//! and in messages about the table itself.

use std::{collections::BTreeMap, fmt};

/// Displays as the name, followed by the table if another outbox has that name too.
#[derive(Clone, Debug, Default)]
pub struct OutboxName {
    pub name: String,
    pub table: String,
    is_shared: bool,
}

impl OutboxName {
    /// Returns the name and the table, for messages about the table.
    pub fn with_table(&self) -> String {
        if self.name == self.table {
            return self.table.clone();
        }
        format!("{} ({})", self.name, self.table)
    }

    /// Returns the parameter value that selects this outbox and no other.
    pub fn selector(&self) -> &str {
        if self.is_shared {
            &self.table
        } else {
            &self.name
        }
    }
}

impl fmt::Display for OutboxName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_shared {
            f.write_str(&self.with_table())
        } else {
            f.write_str(&self.name)
        }
    }
}

/// The names of the outboxes of one database.
#[derive(Default)]
pub struct OutboxNames {
    /// By table.
    pub current: BTreeMap<String, String>,
}

impl OutboxNames {
    /// Returns the name of the outbox in `table`. An unknown one is called by its table.
    pub fn get(&self, table: &str) -> OutboxName {
        let name = self.current.get(table).map_or(table, String::as_str);
        OutboxName {
            name: name.to_owned(),
            table: table.to_owned(),
            is_shared: self.select(name).iter().any(|other| *other != table),
        }
    }

    /// Returns the tables that `text` selects: as a table, or else as a name.
    pub fn select(&self, text: &str) -> Vec<&str> {
        if let Some((table, _)) = self.current.get_key_value(text) {
            return vec![table];
        }

        self.current
            .iter()
            .filter(|(_, name)| *name == text)
            .map(|(table, _)| table.as_str())
            .collect()
    }

    /// Returns the table that `text` selects, or `text` if it selects none.
    ///
    /// # Errors
    ///
    /// Explains what to pass instead if `text` selects several.
    pub fn table<'a>(&'a self, text: &'a str) -> Result<&'a str, String> {
        match self.select(text)[..] {
            [] => Ok(text),
            [table] => Ok(table),
            ref tables => Err(format!(
                "several outboxes have this name; pass one of {}",
                tables.join(", ")
            )),
        }
    }
}

//! Decides which changes go to the [renewal log](crate::connection::renewal_log)
//! of a SQLite relay.

use bson::Bson;
use toa_outbox_core::error::Result;

use crate::{
    connection::{driver::Params, file::DatabaseFile, handle::SqlHandle, renewal_log::Renewal},
    names::{MEMBERS, META},
};

/// The fields of members, registrations and health reports that a renewal changes.
const RENEWED_FIELDS: [&str; 3] = ["heartbeat", "heartbeatAt", "at"];

pub(super) fn is_renewal(old: &Bson, new: &Bson) -> bool {
    match (old, new) {
        (Bson::Document(old), Bson::Document(new)) => {
            let is_kept = |(field, old): (&String, &Bson)| {
                let is_renewed = RENEWED_FIELDS.contains(&&**field);
                let new = new.get(field);
                new.is_some_and(|new| is_renewed || is_renewal(old, new))
            };
            old.len() == new.len() && old.iter().all(is_kept)
        }
        (Bson::Array(old), Bson::Array(new)) => {
            old.len() == new.len() && old.iter().zip(new).all(|(old, new)| is_renewal(old, new))
        }
        _ => old == new,
    }
}

impl SqlHandle {
    /// Stores the renewals of earlier relays, and forgets their members. The caller must hold the
    /// file lock.
    pub(crate) async fn take_over(&self, file: &DatabaseFile) -> Result<()> {
        let mut session = self.session("resetting the membership", META).await?;
        session.begin().await?;

        for Renewal { stored, renewed } in self.renewals.load(file)?.into_values() {
            let mut params = Params::default();
            let sql = format!(
                "UPDATE {META} SET body = {} WHERE body = {}",
                params.bind(renewed),
                params.bind(stored)
            );
            session.update(&sql, &params).await?;
        }

        let sql = format!("DELETE FROM {META} WHERE kind = '{MEMBERS}'");
        session.script(&sql).await?;
        session.commit().await?;

        self.renewals.start();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use bson::bson;

    use super::*;

    #[test]
    fn only_timestamps_are_renewals() {
        let old = bson!({ "routes": [{ "route": "a", "at": 1 }] });
        for (new, expected) in [
            (bson!({ "routes": [{ "route": "a", "at": 2 }] }), true),
            (bson!({ "routes": [{ "route": "b", "at": 2 }] }), false),
            (bson!({ "routes": [{ "route": "a" }] }), false),
            (bson!({ "routes": [] }), false),
            (
                bson!({ "routes": [{ "route": "a", "at": 1 }], "at": 1 }),
                false,
            ),
        ] {
            assert_eq!(is_renewal(&old, &new), expected, "{new}");
        }
    }
}

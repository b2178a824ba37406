//! Derives the component name of an outbox that has no stored one.

use crate::model::event::event_name_error;

const SUFFIX: &str = "_outbox";

/// The outbox of an SQL database for which none is named.
pub(crate) const DEFAULT_OUTBOX: &str = "outbox";

/// The discovery rule of one database.
#[derive(Clone, Debug, Default)]
pub(crate) struct Naming {
    /// The name of the database, or of the PostgreSQL schema unless that is `public`.
    pub(crate) namespace: String,
    /// If `true`, every name is in `namespace`, because other schemas may have the same tables.
    pub(crate) is_schema: bool,
    /// The outbox that is discovered in addition to those named `*_outbox`.
    pub(crate) default_outbox: Option<&'static str>,
}

impl Naming {
    /// Returns the component name for `outbox`, or `None` if it is not named like an outbox.
    ///
    /// In the database `shop`, both `shop_orders_outbox` and `orders_outbox` give `shop.orders`,
    /// and the default outbox gives `shop.outbox`.
    pub(crate) fn derive(&self, outbox: &str) -> Option<String> {
        let entities = match entity_collection(outbox) {
            Some(entities) => entities,
            None => self.default_outbox.filter(|default| *default == outbox)?,
        };

        let is_qualified = |&(namespace, name): &(&str, &str)| {
            let is_allowed = !self.is_schema || namespace == self.namespace;
            is_allowed && !namespace.is_empty() && !name.is_empty()
        };
        let (namespace, name) = entities
            .split_once('_')
            .filter(is_qualified)
            .unwrap_or((&self.namespace, entities));
        Some(format!("{namespace}.{name}"))
    }

    /// Returns the outbox without a namespace prefix whose derived name is `component`.
    pub(crate) fn unprefixed_outbox(&self, component: &str) -> Option<String> {
        let name = component.strip_prefix(&self.namespace)?.strip_prefix('.')?;
        let outbox = if self.default_outbox == Some(name) {
            name.to_owned()
        } else {
            format!("{name}{SUFFIX}")
        };
        (self.derive(&outbox)? == component).then_some(outbox)
    }
}

/// Returns `orders` for `orders_outbox`.
pub(super) fn entity_collection(outbox: &str) -> Option<&str> {
    outbox.strip_suffix(SUFFIX).filter(|name| !name.is_empty())
}

/// Returns `true` if an operator may choose `name` for an outbox. It needs no escaping in SQL or
/// JSON.
pub(crate) fn is_valid_name(name: &str) -> bool {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || "_-".contains(c);
    let is_part = |part: &str| !part.is_empty() && part.chars().all(is_name_char);
    name.contains('.') && name.split('.').all(is_part) && event_name_error(name).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn naming(is_schema: bool) -> Naming {
        Naming {
            namespace: "tea".into(),
            is_schema,
            default_outbox: Some("outbox"),
        }
    }

    #[test]
    fn name_is_derived_from_the_outbox() {
        for (outbox, in_database, in_schema) in [
            ("outbox", "tea.outbox", "tea.outbox"),
            ("pots_outbox", "tea.pots", "tea.pots"),
            ("tea_big_pots_outbox", "tea.big_pots", "tea.big_pots"),
            ("shop_orders_outbox", "shop.orders", "tea.shop_orders"),
        ] {
            assert_eq!(naming(false).derive(outbox).unwrap(), in_database);
            assert_eq!(naming(true).derive(outbox).unwrap(), in_schema);
        }

        for outbox in ["tea_pots", "_outbox"] {
            assert_eq!(naming(false).derive(outbox), None);
        }
    }

    #[test]
    fn unprefixed_outbox_inverts_the_rule() {
        let outbox = |component| naming(false).unprefixed_outbox(component);
        assert_eq!(outbox("tea.outbox").as_deref(), Some("outbox"));
        assert_eq!(outbox("tea.pots").as_deref(), Some("pots_outbox"));
        assert_eq!(outbox("tea.big_pots"), None, "that one is big.pots");
        assert_eq!(outbox("shop.pots"), None);
    }
}

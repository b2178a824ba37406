//! Derives the component name of an outbox that has no stored one.

use crate::model::{
    event::event_name_error,
    sink::endpoint::{FANOUT_SUFFIX, is_fanout},
};

const SUFFIX: &str = "_outbox";

/// The outbox of an SQL database for which none is named.
pub const DEFAULT_OUTBOX: &str = "outbox";

/// The discovery rule of one database.
#[derive(Clone, Debug, Default)]
pub struct Naming {
    /// The name of the database, or of the PostgreSQL schema unless that is `public`.
    pub namespace: String,
    /// The outbox that is discovered in addition to those named `*_outbox`.
    pub default_outbox: Option<&'static str>,
}

impl Naming {
    /// Returns the component name for `outbox`, or `None` if it is not named like an outbox.
    ///
    /// In the database `shop`, both `shop_orders_outbox` and `orders_outbox` give `shop.orders`,
    /// and the default outbox gives `shop.outbox`. No other prefix is a namespace, so
    /// `order_items_outbox` gives `shop.order_items`.
    pub fn derive(&self, outbox: &str) -> Option<String> {
        if is_fanout(outbox) {
            let endpoints = outbox.strip_suffix(FANOUT_SUFFIX)?;
            return Some(format!("{}.{endpoints}_fanout", self.namespace));
        }

        let entities = match entity_collection(outbox) {
            Some(entities) => entities,
            None => self.default_outbox.filter(|default| *default == outbox)?,
        };

        let name = entities
            .strip_prefix(&self.namespace)
            .and_then(|rest| rest.strip_prefix('_'))
            .filter(|name| !name.is_empty())
            .unwrap_or(entities);
        Some(format!("{}.{name}", self.namespace))
    }

    /// Returns the outbox without a namespace prefix whose derived name is `component`.
    pub fn unprefixed_outbox(&self, component: &str) -> Option<String> {
        let name = component.strip_prefix(&self.namespace)?.strip_prefix('.')?;
        let outbox = if self.default_outbox == Some(name) {
            name.to_owned()
        } else {
            format!("{name}{SUFFIX}")
        };
        (self.derive(&outbox)? == component).then_some(outbox)
    }
}

/// Returns the component whose outbox the Toa framework calls `outbox`, such as `tea.pots` for
/// `tea_pots_outbox`. Toa keeps all namespaces in one database.
pub fn toa_component(outbox: &str) -> Option<String> {
    let (namespace, name) = entity_collection(outbox)?.split_once('_')?;
    (!namespace.is_empty() && !name.is_empty()).then(|| format!("{namespace}.{name}"))
}

/// Returns `orders` for `orders_outbox`.
pub(super) fn entity_collection(outbox: &str) -> Option<&str> {
    outbox.strip_suffix(SUFFIX).filter(|name| !name.is_empty())
}

/// Returns `true` if an operator may choose `name` for an outbox. It needs no escaping in SQL or
/// JSON.
pub fn is_valid_name(name: &str) -> bool {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || "_-".contains(c);
    let is_part = |part: &str| !part.is_empty() && part.chars().all(is_name_char);
    name.contains('.') && name.split('.').all(is_part) && event_name_error(name).is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn naming(namespace: &str) -> Naming {
        Naming {
            namespace: namespace.into(),
            default_outbox: Some("outbox"),
        }
    }

    #[test]
    fn name_is_split_only_on_the_namespace() {
        for (namespace, outbox, name) in [
            ("tea", "outbox", "tea.outbox"),
            ("tea", "pots_outbox", "tea.pots"),
            ("tea", "tea_outbox", "tea.tea"),
            ("tea", "teapots_outbox", "tea.teapots"),
            ("tea", "tea_big_pots_outbox", "tea.big_pots"),
            ("tea", "order_items_outbox", "tea.order_items"),
            ("tea_eu", "tea_eu_pots_outbox", "tea_eu.pots"),
            ("tea_eu", "tea_pots_outbox", "tea_eu.tea_pots"),
        ] {
            assert_eq!(naming(namespace).derive(outbox).unwrap(), name);
        }

        for outbox in ["tea_pots", "_outbox"] {
            assert_eq!(naming("tea").derive(outbox), None);
        }
    }

    #[test]
    fn unprefixed_outbox_inverts_the_rule() {
        let outbox = |component| naming("tea").unprefixed_outbox(component);
        assert_eq!(outbox("tea.outbox").as_deref(), Some("outbox"));
        assert_eq!(outbox("tea.pots").as_deref(), Some("pots_outbox"));
        assert_eq!(outbox("tea.big_pots").as_deref(), Some("big_pots_outbox"));
        assert_eq!(outbox("tea.tea_pots"), None, "that one is tea.pots");
        assert_eq!(outbox("shop.pots"), None);
    }

    #[test]
    fn toa_puts_the_namespace_first() {
        let name = toa_component("tea_big_pots_outbox");
        assert_eq!(name.as_deref(), Some("tea.big_pots"));
        assert_eq!(toa_component("pots_outbox"), None);
    }
}

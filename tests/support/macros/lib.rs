//! The `store_test` attribute, which `test_support` re-exports.

use proc_macro::TokenStream;
use quote::{format_ident, quote};
use syn::{Error, Ident, ItemFn, Token, parse_macro_input, punctuated::Punctuated};

const SQL_STORES: [&str; 4] = ["sqlite", "postgres", "mysql", "mariadb"];

/// Turns an async test into a module with one test per store.
///
/// The arguments are `mongodb`, `sqlite`, `postgres`, `mysql` and `mariadb`, or `sql` for the last
/// four. The test gets its store from `Engine::current`. Stores that need a server are ignored.
///
/// The argument `pgbouncer`, which `sql` does not include, selects PostgreSQL and makes
/// `Pooler::is_selected` return `true`. The test must then start a pooler and connect through it.
///
/// ```ignore
/// #[store_test(sqlite, postgres)]
/// #[tokio::test]
/// async fn row_is_delivered() {} // row_is_delivered::sqlite, row_is_delivered::postgres
/// ```
#[proc_macro_attribute]
pub fn store_test(arguments: TokenStream, test: TokenStream) -> TokenStream {
    let arguments =
        parse_macro_input!(arguments with Punctuated::<Ident, Token![,]>::parse_separated_nonempty);
    let mut body = parse_macro_input!(test as ItemFn);
    let (attributes, name) = (std::mem::take(&mut body.attrs), &body.sig.ident);

    let stores = arguments.into_iter().flat_map(|argument| {
        if argument == "sql" {
            Vec::from(SQL_STORES.map(|store| format_ident!("{store}")))
        } else {
            vec![argument]
        }
    });
    let tests = stores.map(|store| {
        let (engine, reason) = match store.to_string().as_str() {
            "mongodb" => (quote!(None), Some("needs MongoDB")),
            "sqlite" => (quote!(Some(Engine::Sqlite)), None),
            "postgres" => (quote!(Some(Engine::Postgres)), Some("needs PostgreSQL")),
            "pgbouncer" => (quote!(Some(Engine::Postgres)), Some("needs PgBouncer")),
            "mysql" => (quote!(Some(Engine::MySql)), Some("needs MySQL")),
            "mariadb" => (quote!(Some(Engine::MariaDb)), Some("needs MariaDB")),
            _ => return Error::new(store.span(), "unknown store").into_compile_error(),
        };
        let is_pooled = store == "pgbouncer";
        let ignore = reason.map(|reason| quote!(#[ignore = #reason]));
        quote! {
            #(#attributes)*
            #ignore
            async fn #store() {
                Engine::set_current(#engine);
                Pooler::set_selected(#is_pooled);
                super::#name().await;
            }
        }
    });
    quote! {
        #body
        mod #name {
            use test_support::sql::{Engine, Pooler};
            #(#tests)*
        }
    }
    .into()
}

//! The `store_test` attribute, which `test_support` re-exports.

use proc_macro::TokenStream;
use quote::{format_ident, quote};
use syn::{Error, Ident, ItemFn, Token, parse_macro_input, punctuated::Punctuated};

const SQL_STORES: [&str; 4] = ["sqlite", "postgres", "mysql", "mariadb"];

/// The arguments that `.config/nextest.toml` looks for in a test's name.
const TAGS: [&str; 3] = ["gate", "nightly", "serial"];

/// Turns an async function into a module with one test per store.
///
/// The arguments are `mongodb`, `sqlite`, `postgres`, `mysql` and `mariadb`, or `sql` for the last
/// four. The test gets its store from `Fixture::new` or `Engine::current`.
///
/// The argument `pgbouncer`, which `sql` does not include, selects PostgreSQL and makes
/// `Pooler::is_selected` return `true`. The test must then start a pooler and connect through it.
///
/// The merge gate runs a test on MongoDB and SQLite. These arguments become part of its name:
///
/// - `gate`: the merge gate also runs it on the SQL servers.
/// - `nightly`: the merge gate leaves it out.
/// - `serial`: it runs alone.
///
/// Plain `cargo test` runs it on SQLite, unless it is `nightly` or `serial`. Add
/// `#[ignore = "needs ..."]` if it needs a broker or another program there. Add
/// `#[tokio::test(...)]` to choose the runtime.
///
/// ```ignore
/// #[store_test(mongodb, sqlite)]
/// async fn row_is_delivered() {} // row_is_delivered::mongodb, row_is_delivered::sqlite
///
/// #[store_test(postgres, nightly)]
/// async fn plan_uses_index() {} // plan_uses_index::nightly::postgres
/// ```
#[proc_macro_attribute]
pub fn store_test(arguments: TokenStream, test: TokenStream) -> TokenStream {
    let arguments =
        parse_macro_input!(arguments with Punctuated::<Ident, Token![,]>::parse_separated_nonempty);
    let (tags, stores): (Vec<_>, Vec<_>) = arguments
        .into_iter()
        .partition(|argument| TAGS.iter().any(|tag| argument == tag));
    let mut body = parse_macro_input!(test as ItemFn);
    let (attributes, name) = (std::mem::take(&mut body.attrs), &body.sig.ident);
    if stores.is_empty() {
        let error = Error::new(name.span(), "expected at least one store");
        return error.into_compile_error().into();
    }
    let has = |name| {
        let mut paths = attributes
            .iter()
            .map(|attribute| &attribute.path().segments);
        paths.any(|path| path.last().is_some_and(|last| last.ident == name))
    };
    let runtime = (!has("test")).then(|| quote!(#[tokio::test]));
    let is_slow = tags.iter().any(|tag| tag != "gate");
    let parents = vec![quote!(super::); 1 + tags.len()];

    let stores = stores.into_iter().flat_map(|argument| {
        if argument == "sql" {
            Vec::from(SQL_STORES.map(|store| format_ident!("{store}")))
        } else {
            vec![argument]
        }
    });
    let tests = stores.map(|store| {
        let (engine, reason) = match store.to_string().as_str() {
            "mongodb" => (quote!(None), Some("needs MongoDB")),
            "sqlite" => (quote!(Some(Engine::Sqlite)), is_slow.then_some("slow")),
            "postgres" => (quote!(Some(Engine::Postgres)), Some("needs PostgreSQL")),
            "pgbouncer" => (quote!(Some(Engine::Postgres)), Some("needs PgBouncer")),
            "mysql" => (quote!(Some(Engine::MySql)), Some("needs MySQL")),
            "mariadb" => (quote!(Some(Engine::MariaDb)), Some("needs MariaDB")),
            _ => return Error::new(store.span(), "unknown store").into_compile_error(),
        };
        let is_pooled = store == "pgbouncer";
        let reason = reason.filter(|_| !has("ignore"));
        let ignore = reason.map(|reason| quote!(#[ignore = #reason]));
        quote! {
            #runtime
            #(#attributes)*
            #ignore
            async fn #store() {
                Engine::set_current(#engine);
                Pooler::set_selected(#is_pooled);
                #(#parents)* #name().await;
            }
        }
    });
    let mut module = quote! {
        use test_support::sql::{Engine, Pooler};
        #(#tests)*
    };
    for tag in tags.iter().rev() {
        module = quote!(mod #tag { #module });
    }
    quote!(#body mod #name { #module }).into()
}

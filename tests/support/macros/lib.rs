//! The `store_test` attribute, which `test_support` re-exports.

use proc_macro::TokenStream;
use proc_macro2::TokenStream as Tokens;
use quote::{format_ident, quote};
use syn::{Error, Ident, ItemFn, Meta, Token, parse_macro_input, punctuated::Punctuated};

const SQL_STORES: [&str; 4] = ["sqlite", "postgres", "mysql", "mariadb"];

/// The arguments that are not stores. `tests/support/scripts/tiers.py` finds them in a test's name.
const TAGS: [&str; 8] = [
    "quick",
    "core",
    "every_store",
    "main_stores",
    "rotating",
    "nightly",
    "third_party",
    "serial",
];

/// Turns an async function into a module with one test *case* per store.
///
/// The arguments are `mongodb`, `sqlite`, `postgres`, `mysql` and `mariadb`, or `sql` for the last
/// four. The test gets its store from `Fixture::new` or `Engine::current`.
///
/// The argument `pgbouncer`, which `sql` does not include, selects PostgreSQL and makes
/// `Pooler::is_selected` return `true`. The test must then start a pooler and connect through it.
///
/// By default, the merge gate runs one case of a test, and `make test-all` one that it chooses by
/// seed. Further arguments are tags, which become part of the name:
///
/// | Tag | Meaning |
/// | --- | --- |
/// | `quick` | `cargo test` runs the SQLite case. It takes seconds, and needs no other program |
/// | `core` | `make test` runs the MongoDB case. It needs only `mongodb_uri` and `amqp_uri` |
/// | `every_store` | The outcome depends on the store, so `make test-all` runs every case |
/// | `main_stores` | `make test-all` runs the MongoDB and PostgreSQL cases. The others rotate |
/// | `rotating` | A long chaos run. `make test-all` chooses a few such cases by seed |
/// | `nightly` | The merge gate leaves it out, as it does `rotating` and `third_party` |
/// | `third_party` | Only `make release-check` runs it, after installing the tools or packages |
/// | `serial` | It runs alone |
///
/// The test runs on a current-thread runtime. `workers = N` selects a multi-thread runtime instead.
///
/// ```ignore
/// #[store_test(mongodb, sqlite, core)]
/// async fn row_is_delivered() {} // row_is_delivered::core::mongodb, row_is_delivered::sqlite
///
/// #[store_test(postgres, nightly)]
/// async fn plan_uses_index() {} // plan_uses_index::nightly::postgres
/// ```
#[proc_macro_attribute]
pub fn store_test(arguments: TokenStream, test: TokenStream) -> TokenStream {
    let arguments =
        parse_macro_input!(arguments with Punctuated::<Meta, Token![,]>::parse_separated_nonempty);
    let test = parse_macro_input!(test as ItemFn);

    expand(arguments, test)
        .unwrap_or_else(Error::into_compile_error)
        .into()
}

/// The attribute's arguments, by kind.
struct Arguments {
    stores: Vec<Ident>,
    /// In the order of [`TAGS`].
    tags: Vec<Ident>,
    /// An expression of type `Option<usize>`.
    workers: Tokens,
}

impl Arguments {
    /// Takes every name that is not a tag for a store. [`case`] rejects unknown ones.
    fn parse(arguments: impl IntoIterator<Item = Meta>, test: &Ident) -> syn::Result<Self> {
        let mut stores = Vec::new();
        let mut tags = Vec::new();
        let mut workers = quote!(None);
        for argument in arguments {
            if argument.path().is_ident("workers") {
                let count = &argument.require_name_value()?.value;
                workers = quote!(Some(#count));
                continue;
            }

            let argument = argument.require_path_only()?.require_ident()?.clone();
            if argument == "sql" {
                stores.extend(SQL_STORES.map(|store| format_ident!("{store}")));
            } else if TAGS.iter().any(|tag| argument == tag) {
                tags.push(argument);
            } else {
                stores.push(argument);
            }
        }

        if stores.is_empty() {
            return Err(Error::new(test.span(), "expected at least one store"));
        }

        let is_unused = |tag: &&Ident| !stores.iter().any(|store| applies(tag, store));
        if let Some(tag) = tags.iter().find(is_unused) {
            let message = "`quick` needs the store `sqlite`, and `core` the store `mongodb`";
            return Err(Error::new(tag.span(), message));
        }

        // Tags for one store go first, so that no two modules at one level have the same name.
        tags.sort_by_key(|tag| TAGS.iter().position(|name| tag == name));

        Ok(Self {
            stores,
            tags,
            workers,
        })
    }
}

/// Returns `test`, followed by a module of the same name that contains its cases.
fn expand(arguments: impl IntoIterator<Item = Meta>, test: ItemFn) -> syn::Result<Tokens> {
    let name = &test.sig.ident;
    let Arguments {
        stores,
        tags,
        workers,
    } = Arguments::parse(arguments, name)?;

    // The cases with the same tags share their modules.
    let mut groups: Vec<(Vec<&Ident>, Tokens)> = Vec::new();
    for store in &stores {
        let tags: Vec<_> = tags.iter().filter(|tag| applies(tag, store)).collect();
        let case = case(store, &tags)?;
        match groups.iter_mut().find(|(other, _)| *other == tags) {
            Some((_, cases)) => cases.extend(case),
            None => groups.push((tags, case)),
        }
    }

    let modules = groups.into_iter().map(|(tags, cases)| nest(&tags, cases));
    Ok(quote! {
        #test

        mod #name {
            fn run(engine: Option<test_support::sql::Engine>, is_pooled: bool) {
                test_support::run_case(engine, is_pooled, #workers, || Box::pin(super::#name()));
            }

            #(#modules)*
        }
    })
}

/// Returns `true` if the case for `store` gets `tag`.
fn applies(tag: &Ident, store: &Ident) -> bool {
    match tag.to_string().as_str() {
        "quick" => store == "sqlite",
        "core" => store == "mongodb",
        _ => true,
    }
}

/// Returns the function that runs the test on `store`, for a module below one module per tag.
fn case(store: &Ident, tags: &[&Ident]) -> syn::Result<Tokens> {
    let engine = match store.to_string().as_str() {
        "mongodb" => quote!(None),
        "sqlite" => quote!(Some(test_support::sql::Engine::Sqlite)),
        "postgres" | "pgbouncer" => quote!(Some(test_support::sql::Engine::Postgres)),
        "mysql" => quote!(Some(test_support::sql::Engine::MySql)),
        "mariadb" => quote!(Some(test_support::sql::Engine::MariaDb)),
        _ => return Err(Error::new(store.span(), "unknown store or tag")),
    };
    let is_pooled = store == "pgbouncer";

    let is_quick = tags.iter().any(|tag| *tag == "quick");
    let ignore = (!is_quick).then(|| quote!(#[ignore = "not a quick test"]));

    let parents = vec![quote!(super::); tags.len()];
    Ok(quote! {
        #[test]
        #ignore
        fn #store() {
            #(#parents)* run(#engine, #is_pooled);
        }
    })
}

/// Wraps `items` in one module per tag, with the first tag outermost.
fn nest(tags: &[&Ident], items: Tokens) -> Tokens {
    tags.iter()
        .rev()
        .fold(items, |items, tag| quote!(mod #tag { #items }))
}

//! The library saves endpoints and emits for a tenant, and a sidecar delivers.

use bson::doc;
use sqlx::Pool;
use test_support::{Fixture, SECRET, Store, store_test};
use toa_outbox::{
    Component, Endpoint, Endpoints, Error, Event, Outbox, Result, RowId, Settings, SqlDatabase,
    SqlEndpoints, SqlOutbox,
};

const ID: &str = "it's größe";

/// Deletes the endpoint [`ID`] of the tenant, or saves an endpoint.
enum Change {
    Delete(&'static str),
    Save(Endpoint),
}

/// Applies `change` in a transaction, which it commits even after an error.
async fn apply(shop: &Fixture, change: Change) -> Result<bool> {
    let Store::Mongo(database) = &shop.store else {
        return match shop.url.split(':').next() {
            Some("postgres") => apply_sql::<sqlx::Postgres>(shop, change).await,
            Some("mysql") => apply_sql::<sqlx::MySql>(shop, change).await,
            _ => apply_sql::<sqlx::Sqlite>(shop, change).await,
        };
    };

    let endpoints = Endpoints::new(database);
    let mut session = database.client().start_session().await.unwrap();
    session.start_transaction().await.unwrap();
    let result = match change {
        Change::Delete(tenant) => endpoints.delete(&mut session, ID, tenant).await,
        Change::Save(endpoint) => endpoints.save(&mut session, &endpoint).await.map(|()| true),
    };
    session.commit_transaction().await.unwrap();
    result
}

async fn apply_sql<DB: SqlDatabase>(shop: &Fixture, change: Change) -> Result<bool> {
    let pool = Pool::<DB>::connect(&shop.url).await.unwrap();
    let endpoints = SqlEndpoints::new();
    let mut transaction = pool.begin().await.unwrap();
    let result = match change {
        Change::Delete(tenant) => endpoints.delete(&mut transaction, ID, tenant).await,
        Change::Save(endpoint) => endpoints
            .save(&mut transaction, &endpoint)
            .await
            .map(|()| true),
    };
    transaction.commit().await.unwrap();
    result
}

#[store_test(mongodb, sql, every_store)]
async fn only_its_tenant_changes_an_endpoint() {
    let shop = Fixture::empty().await.with_endpoints("").init().await;
    let save = |tenant, path| Change::Save(Endpoint::new(ID, tenant, shop.hook.url(path), SECRET));
    apply(&shop, save("acme", "/first")).await.unwrap();
    apply(&shop, save("acme", "/second")).await.unwrap();

    let error = apply(&shop, save("Acme", "/stolen")).await.unwrap_err();
    assert!(error.to_string().contains("another tenant"), "{error}");
    assert!(!apply(&shop, Change::Delete("Acme")).await.unwrap());

    let _sidecar = shop.start().ready().await;
    shop.wait_received("second", &shop.emit_for("acme", "placed", 1).await)
        .await;
    assert_eq!(
        shop.run(&["list", "--json", "--endpoint", ID])
            .await
            .json()
            .len(),
        1
    );
    assert!(apply(&shop, Change::Delete("acme")).await.unwrap());
}

#[store_test(mongodb)]
async fn event_goes_to_the_endpoints_of_its_tenant() {
    let shop = Fixture::empty().await.with_endpoints("").init().await;
    shop.save_endpoint(&shop.endpoint("a", "7")).await;
    let _sidecar = shop.start().ready().await;

    let emit = |tenant| emit_on_mongo(&shop, Event::named("placed", doc! {}).tenant(tenant));
    emit("7").await.unwrap();
    shop.wait_distinct("a", 1).await;
    let error = emit("a/b").await.unwrap_err();
    assert!(error.to_string().contains("invalid tenant"), "{error}");
}

#[store_test(mongodb, sql, every_store)]
async fn id_of_another_tenant_is_taken() {
    let shop = Fixture::new().await.with_sink("hook", "");
    let _sidecar = shop.start().ready().await;
    let emit = async |tenant: &str| {
        let id = RowId::Text("paid-1001".into());
        let event = Event::named("paid", doc! {}).id(id).tenant(tenant);
        match shop.url.split(':').next() {
            Some("mongodb") => emit_on_mongo(&shop, event).await,
            Some("postgres") => emit_on_sql::<sqlx::Postgres>(&shop, event).await,
            Some("mysql") => emit_on_sql::<sqlx::MySql>(&shop, event).await,
            _ => emit_on_sql::<sqlx::Sqlite>(&shop, event).await,
        }
    };

    emit("größe").await.unwrap();
    emit("größe").await.unwrap();
    let result = emit("globex").await;
    assert!(matches!(result, Err(Error::IdTaken { .. })), "{result:?}");
}

fn component(shop: &Fixture) -> Component {
    Component::new(&shop.name, "orders").outbox(&shop.outbox)
}

async fn emit_on_mongo(shop: &Fixture, event: Event) -> Result<()> {
    let builder = Outbox::builder(shop.mongo(), component(shop), Settings::default());
    let outbox = builder.open().await?;
    let emitted = outbox.transaction(async move |tx| tx.emit(event.clone()).await);
    emitted.await.map(drop)
}

async fn emit_on_sql<DB: SqlDatabase>(shop: &Fixture, event: Event) -> Result<()> {
    let pool = Pool::<DB>::connect(&shop.url).await.unwrap();
    let builder = SqlOutbox::builder(&pool, component(shop), Settings::default());
    let outbox = builder.open().await?;
    let mut transaction = pool.begin().await.unwrap();
    outbox.emit(&mut transaction, event).await?;
    transaction.commit().await.unwrap();
    Ok(())
}

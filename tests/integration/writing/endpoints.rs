//! The library saves endpoints and emits for a tenant, and a sidecar delivers.

use bson::doc;
use sqlx::Pool;
use test_support::{Fixture, SECRET, Store, store_test};
use toa_outbox::{
    Component, Endpoint, Endpoints, Event, Outbox, Result, Settings, SqlDatabase, SqlEndpoints,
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

    let component = Component::new(&shop.name, "orders").outbox(&shop.outbox);
    let builder = Outbox::builder(shop.mongo(), component, Settings::default());
    let outbox = builder.open().await.unwrap();
    let emit = async |tenant: &str| {
        let event = Event::named("placed", doc! {}).tenant(tenant);
        outbox
            .transaction(async move |tx| tx.emit(event.clone()).await)
            .await
    };

    emit("7").await.unwrap();
    shop.wait_distinct("a", 1).await;
    let error = emit("a/b").await.unwrap_err();
    assert!(error.to_string().contains("invalid tenant"), "{error}");
}

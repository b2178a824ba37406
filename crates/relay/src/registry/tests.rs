use std::sync::OnceLock;

use bson::{Bson, doc};
use futures::future::try_join_all;
use mongodb::Collection;
use test_support::{shared_mongo, unique};
use toa_outbox_core::routing::tenant::Tenant;
use toa_outbox_mongodb::MongoDatabase;

use super::{edit::MAX_EDIT_AGE, records::Approval, *};

pub(super) async fn open() -> (Registry, Collection<Document>) {
    let client = shared_mongo().await.client().await;
    let database = client.database(&unique("registry"));
    let documents = database.collection(REGISTRY_COLLECTION);
    let database = MongoDatabase::shared(&database);
    (Registry::new(&database), documents)
}

fn request(matcher: &str) -> RegistrationRequest {
    RegistrationRequest {
        id: RegistrationId::new(Some("tea_pots_outbox"), "hook"),
        kind: "http",
        order: Order::None,
        grace: None,
        routes: vec![RouteId::new("hook", matcher)],
        starts_now: false,
        mandatory: None,
    }
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn concurrent_registrations_keep_all_routes() {
    let (registry, _) = open().await;
    let before = RegistrySnapshot::default();
    let requests: Vec<_> = (0..16)
        .map(|index| request(&format!("label{index}")))
        .collect();

    let registrations = requests
        .iter()
        .map(|request| registry.register(request, &before));
    try_join_all(registrations).await.unwrap();

    let snapshot = registry.load().await.unwrap();
    assert_eq!(snapshot.sinks().next().unwrap().routes.len(), 16);
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn unknown_fields_survive_edits() {
    let (registry, documents) = open().await;
    let request = request("created");
    let route = doc! { "route": "hook/old", "at": DateTime::now(), "note": "$kept" };
    let edited =
        doc! { "_id": request.id.encode(), "order": "none", "routes": [&route], "now": 1.5 };
    documents.insert_one(edited).await.unwrap();

    let before = registry.load().await.unwrap();
    registry.register(&request, &before).await.unwrap();

    let stored = documents.find_one(doc! {}).await.unwrap().unwrap();
    assert_eq!(stored.get("now"), Some(&Bson::Double(1.5)));
    assert_eq!(stored.get_array("routes").unwrap()[0], route.into());
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn update_does_not_create_a_document() {
    let (registry, documents) = open().await;
    let id = request("created").id;
    registry.activate(&id, Duration::ZERO).await.unwrap();
    assert_eq!(documents.count_documents(doc! {}).await.unwrap(), 0);
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn stalled_edit_is_repeated_with_a_later_time() {
    let (registry, documents) = open().await;
    let id = request("created").id.encode();
    for write in ["insert", "replace"] {
        let stalled_at = OnceLock::new();
        let upsert = registry.upsert(write, &id, |stored: &mut Approval, now| {
            if stalled_at.set(now).is_ok() {
                std::thread::sleep(MAX_EDIT_AGE + Duration::from_millis(50));
            }
            stored.at = Some(now);
        });
        upsert.await.unwrap();

        let stored = documents.find_one(doc! {}).await.unwrap().unwrap();
        let at = *stored.get_datetime("at").unwrap();
        assert!(at > *stalled_at.get().unwrap(), "{write}");
    }
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn tombstone_never_predates_its_route() {
    let (registry, documents) = open().await;
    let id = request("created").id;
    let since = DateTime::now().saturating_add_duration(Duration::from_secs(3600));
    let route = doc! { "route": "hook/created", "at": since, "since": since };
    let sink = doc! { "_id": id.encode(), "routes": [route] };
    documents.insert_one(sink).await.unwrap();

    let before = registry.load().await.unwrap();
    let routes = request("created").routes;
    let removal = registry.replace_with_tombstones(&id, &routes);
    removal.await.unwrap();

    let after = registry.load().await.unwrap();
    assert!(after.sinks().next().unwrap().is_removed());
    assert!(!registry.restore(&before, &after).await.unwrap());
}

#[tokio::test]
#[ignore = "needs MongoDB"]
async fn handler_that_has_registered_again_is_not_abandoned() {
    let (registry, _) = open().await;
    let request = RegistrationRequest {
        grace: Some(Duration::from_secs(60)),
        ..request("created")
    };
    let load = async || {
        registry
            .load()
            .await
            .unwrap()
            .sinks()
            .next()
            .cloned()
            .unwrap()
    };
    let before = RegistrySnapshot::default();
    registry.register(&request, &before).await.unwrap();

    let mut earlier = load().await;
    earlier.registered_at.0 -= 1;
    registry.abandon(&earlier).await.unwrap();
    assert!(!load().await.is_abandoned);

    registry.abandon(&load().await).await.unwrap();
    assert!(load().await.is_abandoned);
    registry.register(&request, &before).await.unwrap();
    assert!(!load().await.is_abandoned);
}

/// A relay can be frozen between any two steps of attaching an outbox.
#[tokio::test]
#[ignore = "needs MongoDB"]
async fn relay_does_not_bring_back_a_dropped_tenant() {
    let (home, documents) = open().await;
    let name = unique("tenant");
    let database = documents.client().database(&name);
    let host = home.database.capabilities().tenants.unwrap();
    let tenant = host.open_tenant(&Tenant::parse(&name).unwrap());
    let cache = RegistryCache::open(home.clone()).await.unwrap();
    let registry = Registry::of_tenant(&tenant, &cache);
    let attach = || registry.mark_discovered("orders_outbox", &["hook"]);

    database.create_collection("orders_outbox").await.unwrap();
    attach().await.unwrap();

    database.drop().await.unwrap();
    let result = attach().await;
    let collections = database.list_collection_names().await.unwrap();
    assert!(collections.is_empty(), "{collections:?}");
    assert!(result.is_err());
}

//! MongoDB servers, collections and connection strings that someone else set up.

use bson::{Binary, Document, doc, spec::BinarySubtype};
use test_support::{
    CertAuthority, CliOutput, Fixture, Mongo, Proxy, ReplicaSet, Reply, TIMEOUT, event, eventually,
    exclusive_mongo, features::files::copy_as_saved_on_windows, state, store_test,
};
use toa_outbox::{Inbox, SinkOptions};

use super::assert_finding;
use crate::common::{Library, MockSink};

const POLLING: &str = "polling instead";

const NEEDS_STREAMS: &str = "has commit or audit order, which needs change streams";

/// The namespace of a change stream on a whole database.
const DATABASE: &str = "$cmd.aggregate";

/// `CommandNotSupported`.
const UNSUPPORTED: i32 = 115;

async fn refuse_streams(mongo: &ReplicaSet, fixture: &Fixture, collection: &str, code: i32) {
    let namespace = format!("{}.{collection}", fixture.name);
    let data = doc! { "failCommands": ["aggregate"], "namespace": namespace, "errorCode": code };
    let settings = doc! { "mode": "alwaysOn", "data": data };
    mongo.fail_command(settings).await;
}

async fn run_command(fixture: &Fixture, command: Document) {
    fixture.mongo().run_command(command).await.unwrap();
}

#[store_test(mongodb)]
async fn sidecar_polls_if_change_streams_are_refused() {
    let mongo = exclusive_mongo().await;
    let fixture = Fixture::on_mongo(&mongo.uri()).await.init().await;
    // Only a fast poll can find the second row in time.
    let fixture = fixture.with_sink("hook", "").with("INTERVAL", "1h");
    for code in [2, 238, 303, 8000, 40324, UNSUPPORTED] {
        refuse_streams(&mongo, &fixture, DATABASE, code).await;
        let output = fixture.run("check").await;
        assert_finding(&output, "warning", "opening the change stream", "polls");
    }
    fixture.assert_fails("tail", "opening the change").await;

    fixture.write(1).await;
    let sidecar = fixture.start();
    sidecar.wait_for_log(POLLING).await;
    sidecar.wait_page("/readyz", 200, "change stream").await;
    fixture.wait_published().await;
    fixture.write(1).await;
    fixture.wait_published().await;
    eventually(TIMEOUT, "`status` has the issue", async || {
        fixture.try_run("status").await.stdout.contains(POLLING)
    })
    .await;
    assert_eq!(fixture.received("hook").len(), 2);
    assert_eq!(sidecar.logs("waiting for the database"), [""; 0]);
}

#[store_test(mongodb)]
async fn commit_order_fails_if_change_streams_are_refused() {
    let mongo = exclusive_mongo().await;
    let fixture = Fixture::on_mongo(&mongo.uri()).await.init().await;
    let discovering = fixture
        .with_sink("log", "order = 'commit'")
        .with_short_lease();
    let mut declaring = discovering.clone();
    declaring.declare("");
    for (fixture, watched) in [(&discovering, DATABASE), (&declaring, &*declaring.outbox)] {
        refuse_streams(&mongo, fixture, watched, UNSUPPORTED).await;
        let mut sidecar = fixture.start();
        assert_eq!(sidecar.wait().await.code(), Some(1));
        sidecar.wait_for_log(NEEDS_STREAMS).await;
        assert!(!fixture.is_registered("log").await);
        let output = fixture.try_run("check").await.assert_code(1);
        assert_finding(&output, "error", NEEDS_STREAMS, "order = \"key\"");
    }
}

#[store_test(mongodb)]
async fn library_polls_or_fails_if_change_streams_are_refused() {
    let mongo = exclusive_mongo().await;
    let library = Library::on(&Fixture::on_mongo(&mongo.uri()).await);
    let open = async |name: &str, options| {
        let (builder, sink) = (library.builder(), MockSink::default());
        builder.sink_with(name, &["*"], sink, options).open().await
    };
    refuse_streams(&mongo, &library, DATABASE, UNSUPPORTED).await;
    let service = open("keyed", SinkOptions::key_order()).await.unwrap();
    eventually(TIMEOUT, "the report has the issue", async || {
        format!("{:?}", service.health()).contains(POLLING)
    })
    .await;
    library.write(1).await;
    library.wait_published().await;

    refuse_streams(&mongo, &library, &library.outbox, UNSUPPORTED).await;
    let error = service.subscribe("*").await.expect_err("an error");
    assert!(!error.is_retryable(), "{error}");
    let error = open("log", SinkOptions::commit_order())
        .await
        .err()
        .expect("an error");
    assert!(error.to_string().contains(NEEDS_STREAMS), "{error}");
    service.shutdown().await;
}

#[store_test(mongodb)]
async fn check_names_the_operators_that_the_server_refuses() {
    let mongo = exclusive_mongo().await;
    let fixture = Fixture::on_mongo(&mongo.uri()).await.init().await;
    let fixture = fixture.with_sink("hook", "");
    let output = fixture.run("check").await;
    assert!(!output.stdout.contains("refuses"), "{output:?}");

    // Only the first pipeline passes, which has no operator. 168 is `InvalidPipelineOperator`.
    let namespace = format!("{}.outbox_sinks", fixture.name);
    let data = doc! { "failCommands": ["aggregate"], "namespace": namespace, "errorCode": 168 };
    mongo
        .fail_command(doc! { "mode": { "skip": 1 }, "data": data })
        .await;
    let output = fixture.try_run("check").await.assert_code(1);
    assert_finding(
        &output,
        "error",
        "$$REMOVE, $anyElementTrue, $bsonSize",
        "6.0",
    );
}

#[store_test(mongodb, nightly)]
async fn tls_uses_the_system_roots_and_files_with_a_byte_order_mark() {
    let authority = CertAuthority::new();
    let (ca, client) = (authority.ca_path(), authority.issue("client", &[]));
    let member = authority.issue("member", &["127.0.0.1"]);
    let mongo = ReplicaSet::start_tls(&ca, &member, &client).await;
    let init = async |options: String, roots: &std::path::Path| {
        let url = format!(
            "mongodb://127.0.0.1:{}/shop?tls=true&{options}",
            mongo.port(0)
        );
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
        command.args(["init", "orders_outbox", "--store", &url]);
        command.env_clear().env("SSL_CERT_FILE", roots);
        CliOutput::of(command).await
    };

    let stranger = CertAuthority::new();
    let identity = format!("tlsCertificateKeyFile={}", client.bundle.display());
    init(identity.clone(), &ca).await.assert_code(0);
    let output = init(identity, &stranger.ca_path()).await.assert_code(1);
    assert!(output.stderr.contains("UnknownIssuer"), "{output:?}");

    let bundles = copy_as_saved_on_windows(&client.bundle);
    for (ca, bundle) in copy_as_saved_on_windows(&ca).into_iter().zip(bundles) {
        let options = format!("tlsCAFile={ca}&tlsCertificateKeyFile={bundle}");
        init(options, &stranger.ca_path()).await.assert_code(0);
    }
}

#[store_test(mongodb)]
async fn server_may_forbid_collection_scans() {
    let mongo = ReplicaSet::start_with(1, &["--setParameter", "notablescan=1"]).await;
    let fixture = Fixture::on_mongo(&mongo.uri()).await.with_sink("hook", "");
    let fixture = fixture.with_sink("log", "order = 'commit'");
    let id = fixture.write(1).await.remove(0);
    // The relay must create its own groups.
    let sidecar = fixture.clone().with_short_lease().start();
    fixture.wait_distinct("hook", 1).await;
    fixture.wait_distinct("log", 1).await;
    fixture.wait_listed("--state delivered", 1).await;
    for command in [
        "status",
        "check",
        "init",
        "list --state all",
        &format!("show {id}"),
    ] {
        fixture.run(command).await;
    }
    assert_eq!(sidecar.logs("notablescan"), [""; 0]);
}

#[store_test(mongodb)]
async fn hidden_and_conflicting_indexes_do_not_stop_delivery() {
    let fixture = Fixture::empty().await.with_sink("hook", "");
    let indexes = vec![
        doc! {
            "name": "due",
            "key": state::due_index(),
            "partialFilterExpression": { "published": false, "deliveries": null },
            "hidden": true,
        },
        // Prevents our TTL index.
        doc! {
            "name": "finished",
            "key": { "publishedAt": 1 },
            "partialFilterExpression": { "published": true },
        },
    ];
    let create = doc! { "createIndexes": &fixture.outbox, "indexes": indexes };
    run_command(&fixture, create).await;
    fixture.write(1).await;
    let sidecar = fixture.start();
    fixture.wait_published().await;
    sidecar.wait_page("/readyz", 200, "updating the TTL").await;
    let output = fixture.run("init").await;
    assert_finding(&output, "warning", "index due is hidden", "unhideIndex");
    assert_finding(&output, "warning", "retention of published rows", "init");
}

#[store_test(mongodb)]
async fn collection_options_are_supported_or_refused() {
    let mut fixture = Fixture::empty().await.with_sink("hook", "");
    fixture.url += "&compressors=zstd,zlib&zlibCompressionLevel=1";
    let creates = [
        doc! { "create": "view_outbox", "viewOn": "orders" },
        doc! { "create": "series_outbox", "timeseries": { "timeField": "at" } },
        doc! { "create": "collated_outbox", "collation": { "locale": "en", "strength": 2 } },
        doc! {
            "create": "clustered_outbox",
            "clusteredIndex": { "key": { "_id": 1 }, "unique": true },
        },
    ];
    for create in creates {
        run_command(&fixture, create).await;
    }
    fixture.assert_fails("init view_outbox", "is a view").await;
    let cause = "a time series";
    fixture.assert_fails("init series_outbox", cause).await;
    for name in ["collated_outbox", "clustered_outbox"] {
        fixture.sibling(name).init().await.write(1).await;
    }
    let output = fixture.run("check").await;
    assert_finding(&output, "warning", "default collation", "collated_outbox");
    let _sidecar = fixture.start();
    for name in ["collated_outbox", "clustered_outbox"] {
        fixture.sibling(name).wait_published().await;
    }
}

/// The Community server has neither mechanism, and names the one that it is asked for.
/// `make test-features` runs this with the feature.
#[store_test(mongodb)]
async fn cloud_identity_is_attempted_or_names_its_feature() {
    let fixture = Fixture::empty().await;
    let (metadata, token_file) = (&fixture.hook, fixture.dir().join("token"));
    metadata.respond_with(|_| Reply::body(200, r#"{ "access_token": "hunter2" }"#));
    std::fs::write(&token_file, "hunter2").unwrap();
    let origin = metadata.url("");
    let has_feature = cfg!(feature = "mongodb-cloud-auth");
    for (mechanism, properties, is_included) in [
        ("MONGODB-AWS", "", has_feature),
        ("MONGODB-OIDC", "azure,TOKEN_RESOURCE:tea", has_feature),
        ("MONGODB-OIDC", "gcp,TOKEN_RESOURCE:tea", has_feature),
        ("MONGODB-OIDC", "k8s", true),
    ] {
        let mut fixture = fixture.clone();
        fixture.url += &format!("&authMechanism={mechanism}");
        if !properties.is_empty() {
            fixture.url += &format!("&authMechanismProperties=ENVIRONMENT:{properties}");
        }
        let mut command = fixture.command("status");
        command
            .env("AZURE_POD_IDENTITY_AUTHORITY_HOST", &origin)
            .env(
                "GCE_METADATA_HOST",
                origin.trim_start_matches("http://").trim_end_matches('/'),
            )
            .env("AZURE_FEDERATED_TOKEN_FILE", &token_file);
        let output = CliOutput::of(command).await;
        let expected = if is_included {
            format!("Received authentication for mechanism {mechanism}")
        } else {
            "`--features mongodb-cloud-auth`".into()
        };
        assert!(output.text().contains(&expected), "{output:?}");
        assert!(!output.text().contains("hunter2"), "{output:?}");
    }
    for (query, header, value) in [
        (
            "/oauth2/token?api-version=2018-02-01&resource=tea ",
            "metadata",
            "true",
        ),
        (
            "/default/identity?audience=tea ",
            "metadata-flavor",
            "Google",
        ),
    ] {
        let mut requests = metadata.requests().into_iter();
        let is_sent =
            requests.any(|it| it.request_line.contains(query) && it.header(header) == value);
        assert_eq!(is_sent, has_feature, "{query}");
    }
}

#[store_test(mongodb)]
async fn options_of_other_drivers_do_not_stop_delivery() {
    let mut fixture = Fixture::new().await.with_sink("hook", "");
    fixture.url += "&socketTimeoutMS=30000&uuidRepresentation=standard&timeoutMS=5000\
        &waitQueueMultiple=5&maxPoolSize=0&minPoolSize=50&maxLifeTimeMS=60000&w=0&j=true\
        &wtimeout=100&readPreference=nearest&readPreferenceTags=dc:a&readPreferenceTags=\
        &authMechanism=DEFAULT&authSource=&retryWrites=True&useNewUrlParser=true&family=4\
        &connect=false&tz_aware=true&ssl=false&tlsAllowInvalidCertificates=true&";
    fixture.write(1).await;
    let _sidecar = fixture.start();
    fixture.wait_distinct("hook", 1).await;
    fixture.wait_published().await;
}

#[store_test(mongodb)]
async fn replica_set_mistakes_are_explained() {
    let mongo = Mongo::standalone_with(&["--replSet", "rs0"]).await;
    let address = format!("127.0.0.1:{}", mongo.port());
    let assert_explained = async |options: &str, fix: &str| {
        let url = format!("mongodb://{address}/shop?serverSelectionTimeoutMS=1000{options}");
        let client = mongodb::Client::with_uri_str(&url).await.unwrap();
        let database = client.database("shop");
        let run = |command| {
            let mut process = tokio::process::Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
            process.env_clear().args([command, "--store", &url]);
            CliOutput::of(process)
        };
        // On a busy machine, the server may not have answered within the timeout.
        eventually(TIMEOUT, fix, async || {
            let (status, check, inbox) =
                tokio::join!(run("status"), run("check"), Inbox::open(&database));
            let errors = [status.text(), check.text(), inbox.unwrap_err().to_string()];
            println!("{errors:#?}");
            assert!(!errors.concat().contains("Topology"));
            errors.iter().all(|error| error.contains(fix))
        })
        .await;
    };
    tokio::join!(
        assert_explained("", "run rs.initiate()"),
        assert_explained("&replicaSet=rs0", "run rs.initiate()"),
        assert_explained("&directConnection=true", "run rs.initiate()"),
    );

    // Like a container's name, the advertised address does not lead to the server from outside.
    let proxy = Proxy::start(mongo.port()).await;
    let advertised = format!("127.0.0.1:{}", proxy.port());
    let config = doc! { "_id": "rs0", "members": [{ "_id": 0, "host": &advertised }] };
    mongo
        .admin_command(doc! { "replSetInitiate": config })
        .await
        .unwrap();
    eventually(TIMEOUT, "the member is primary", async || {
        let hello = mongo.admin_command(doc! { "hello": 1 }).await.unwrap();
        hello.get_bool("isWritablePrimary").unwrap()
    })
    .await;
    proxy.disconnect();
    let unreachable = format!("{advertised}, Type: Unknown");
    tokio::join!(
        assert_explained("", &unreachable),
        assert_explained("", "replica set advertises"),
        assert_explained("&replicaSet=rs0", "add directConnection=true"),
        assert_explained("&replicaSet=rs7", "correct `replicaSet`"),
    );
}

#[store_test(mongodb)]
async fn check_warns_about_legacy_uuids() {
    let fixture = Fixture::new().await.with_sink("hook", "");
    let row = |subtype| {
        let id = Binary {
            subtype,
            bytes: vec![7; 16],
        };
        event("placed", doc! { "items": [{ "id": id }] })
    };
    fixture.insert(row(BinarySubtype::Uuid)).await;
    assert!(!fixture.run("check").await.stdout.contains("legacy UUID"));

    let id = fixture.insert(row(BinarySubtype::UuidOld)).await;
    let _sidecar = fixture.start();
    fixture.wait_published().await;
    let output = fixture.run("check").await;
    let text = format!("row {id} has a legacy UUID");
    assert_finding(&output, "warning", &text, "uuidRepresentation=standard");
}

//! The URLs of other drivers work, and no parameter is dropped if that would weaken security.

use std::{fs, os::unix::fs::PermissionsExt};

use test_support::{
    CertAuthority, CliOutput, Fixture, Sidecar, engine,
    features::files::{copy_as_saved_on_windows, write_encrypted_key},
    sql::{Engine, SqlServer},
    store_test,
};

use crate::common::write_version_1_bundle;

/// Runs `command` for each line `[VARIABLE=value] ARGUMENT... => OUTCOME`. The outcome is `ok`, or
/// a part of the error.
async fn assert_outcomes(command: &str, cases: &str) {
    let mut failures = Vec::new();
    for case in cases.lines().map(str::trim).filter(|it| !it.is_empty()) {
        let (input, expected) = case.split_once(" => ").unwrap();
        let mut process = tokio::process::Command::new(test_support::binary());
        process.arg(command).env_clear();
        for word in input.split(' ') {
            match word.split_once('=') {
                Some((name, value)) if !name.contains(':') => process.env(name, value),
                _ => process.arg(word),
            };
        }
        let output = CliOutput::of(process).await;
        let (is_success, text) = (output.code == Some(0), output.text());
        let is_expected = match expected {
            "ok" => is_success,
            _ => !is_success && text.contains(expected),
        };
        if !is_expected || text.contains("hunter2") {
            failures.push(format!("{case}\n    {:.300}", text.trim()));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test]
async fn parameters_are_checked_without_connecting() {
    let cases = "
        PG?schema=public&connection_limit=5&pool_timeout=10& => ok
        PG?sslmode=require&channel_binding=prefer&options=endpoint%3Dep-1 => ok
        PG?sslmode=require&sslmode=require&ApplicationName=shop => ok
        PG?ssl=true&sslmode=disable => sslmode=verify-full
        PG?sslaccept=strict&sslmode=prefer => sslmode=verify-full
        PG?sslfactory=com.example.Pinning => `sslfactory`
        PG?socketFactory=com.google.cloud.sql.postgres.SocketFactory => may affect security
        PG?tsl=true => did you mean `ssl`
        PG?shcema=app => did you mean `schema`
        PG?connect_timeout=5%20sslmode=require => `&`
        PG?sslmode=require&channel_binding=require => `channel_binding`
        PG?sslMode=VERIFY_IDENTITY => verify-full
        PG?sslmode= => `sslmode`
        PG?sslmode => parameter 1
        PG?sslmod=require => did you mean `sslmode`
        PG?sslmode=require&ssl-mode=disable => twice
        PG?sslmode=disable&sslrootcert=ca.pem => sslmode=verify-full
        PG?sslcert=me.pem&sslrootcert=ca.pem => `sslkey`
        PG?sslcrl=crl.pem => `sslcrl`
        PG?port=x => `port`
        PG#?sslmode=require => %23
        PG?connect_timeout=5?sslmode=require => `&`
        PG?application_name=a;sslmode=require => `&`
        PG?password=a&hunter2key=b => parameter 2
        --store postgres://me:12/a?hunter2=b@db/shop => percent-encoded
        PG?sslpassword=hunter2 => `sslpassword` is not supported; decrypt the key
        PG?hunter2 => parameter 1
        PG?schema=app --schema other => `schema`
        PGSSLMODE=required PG => PGSSLMODE
        PGSSLMODE=required PG?sslmode=require => ok
        PGREQUIRESSL=1 PG => PGREQUIRESSL
        PGCHANNELBINDING=require PG => PGCHANNELBINDING
        PGGSSENCMODE=require PG => PGGSSENCMODE
        PGGSSENCMODE=disable PG => ok
        PGSSLROOTCERT=ca.pem PG?sslmode=disable => ok
        MY?charset=utf8&parseTime=True&loc=Local&serverTimezone=UTC => ok
        MY?ssl=true&ssl-mode=REQUIRED => twice
        MY?ssl={\"ca\":\"ca.pem\"} => VERIFY_IDENTITY
        MY?useSSL=false&requireSSL=true => ssl-mode=VERIFY_IDENTITY
        MY?serverRSAPublicKeyFile=key.pem => may affect security
        MY?host=other => user:password@
        MY?schema=app => `schema`
        TOA_OUTBOX_STORE=mysql://db/shop?ssl=Amazon => VERIFY_IDENTITY
        --store sqlite:shop.db?mode=rwc&_busy_timeout=5000 => ok
        --store sqlite:shop.db?mode=ro&mode=rw => twice
        --store sqlite:shop.db?mode=RWC&cache=Private => ok
        --store jdbc:postgresql://db/shop?user=me&password=hunter2&currentSchema=app => ok
        --store jdbc:postgresql:shop => postgres://user:password@host/database
        --store jdbc:mysql://db/shop?user=me&password=hunter2 => ok
        --store jdbc:mysql:replication://me:hunter2@db/shop => expected a URL such as
        --store jdbc:sqlite:shop.db => ok
        --store postgresql+psycopg://me:hunter2@db/shop => ok
        --store mysql+pymysql://me:hunter2@db/shop => ok
        --store mysql2://me:hunter2@db/shop => ok
        --store mysql+srv://me:hunter2@db/shop => mysql:// or
        --store sqlite+aiosqlite:///shop.db => sqlite:relative/path.db
        --store file:./shop.db => sqlite:PATH
        --store postgres://me:hunter2@one:5432,[::1]:5433,three/shop => ok
        --store postgres://me:hunter2@one,/shop => expected a URL such as
        --store mysql://me:hunter2@one,two/shop => ok
        PG?encoding=unicode&checkout_timeout=5&prepared_statements=false => ok
        PG?host=one,two => user@one:5432,two:5432
        PG?pgbouncer=true&target_session_attrs=read-write => ok
        PG?target_session_attrs=standby => needs the primary
        --store sqlite:shop.db?key=hunter2 => `key`
        --store mongodb://db/shop?retryWrites=true&w=majority&appName=a => ok
        --store mongodb://db/shop?tlsCA=ca.pem => did you mean `tlsCAFile`
        --store mongodb://db/shop?tlsCRLFile=crl.pem => revocation lists
        --store mongodb://db/shop?proxyHost=gateway => `proxyHost`
        --store mongodb://db/shop?replicaSett=rs0 => did you mean `replicaSet`
        --store mongodb://db/shop?authMechanism=hunter2 => `authMechanism`
        --store mongodb://db/shop&tls=true => `&`
        --store mongodb://db/shop?appName=a;tls=true => `&`
        --store mongodb://me:12?hunter2=a@db/shop => percent-encoded
        MQ?heartbeat=5&connection_timeout=1000 => ok
        MQ?heartbeat=soon => `heartbeat`
        MQ?ssl=true => amqps://
        MQ?verify=verify_peer => always verifies
        MQ?cacertfile=ca.pem => amqp_ca
        MQ?cafile=ca.pem => amqp_ca
        MQ#ssl=true => %23";
    assert_outcomes("config", &expand(cases)).await;
}

#[tokio::test]
async fn options_of_other_drivers_are_accepted() {
    let urls = "
        PG?sslmode=no-verify&sslcompression=0&krbsrvname=postgres&application_name=
        PG?ssl=true&sslfactory=org.postgresql.ssl.NonValidatingFactory&stringtype=unspecified
        PG?ssl=require&command_timeout=5&max_inactive_connection_lifetime=60
        PG?sslcert=ca.pem&sslaccept=strict&connection_limit=1
        PG?TimeZone=UTC&pool_max_conn_lifetime=1h&lock_timeout=5&binary_parameters=yes
        PG?socketTimeout=5&hostRecheckSeconds=2&defaultRowFetchSize=50&assumeMinServerVersion=12
        --store jdbc:postgresql://db/shop?user=me@server&password=hunter2@x&tcpKeepAlive=true
        MY?useSSL=false&allowPublicKeyRetrieval=true&createDatabaseIfNotExist=true
        MY?useLegacyDatetimeCode=false&tinyInt1isBit=false&sessionVariables=sql_mode=ANSI
        MY?useCursorFetch=true&foreign_key_checks=0
        MY?socketTimeout=5&prepStmtCacheSqlLimit=2048&enabledTLSProtocols=TLSv1.2
        MY?tls=preferred&allowNativePasswords=true&maxAllowedPacket=0&sql_mode=ANSI
        MY?auth_plugin=mysql_native_password&local_infile=1&ssl_disabled=True
        MY?schema=public&ssl={\"rejectUnauthorized\":true}
        --store jdbc:mysql://db/shop?user=root&password=
        --store sqlite:shop.db?_journal_mode=WAL&_foreign_keys=on&_pragma=busy_timeout(5000)
        --store sqlite+aiosqlite:////data/shop.db
        --store file:/data/shop.db?connection_limit=1
        --store mongodb://db/shop?ssl=true&ssl_ca_certs=ca.pem&retryWrites=False&appName=@shop@
        --store mongodb://db/shop?tlsAllowInvalidCertificates=true&tlsAllowInvalidHostnames=true
        --store mongodb://db/shop?tls=true&tlsDisableOCSPEndpointCheck=true&sslValidate=true
        MQ?frameMax=8192&channelMax=10&locale=en_US&ssl=false
        MQ?client_properties=%7B%7D&tcp_options=%7B%7D&retry_delay=0.5&name=shop&fail_fast=0
        --amqp amqps://me:hunter2@mq?verify=verify_peer&fail_if_no_peer_cert=true&auth=external";
    let cases: String = urls
        .lines()
        .skip(1)
        .map(|url| format!("{url} => ok\n"))
        .collect();
    assert_outcomes("config", &expand(&cases)).await;
}

/// Replaces the abbreviations of URLs.
fn expand(cases: &str) -> String {
    cases
        .replace("PG?", "PG_URL?")
        .replace("PG#", "PG_URL#")
        .replace("PG ", "PG_URL ")
        .replace("PG_URL", "--store postgres://me:hunter2@db/shop")
        .replace("MY", "--store mysql://me:hunter2@db/shop")
        .replace("MQ", "--amqp amqp://me:hunter2@mq/shop")
}

/// Returns the parameters by which other drivers require TLS: unverified, and verified.
fn foreign_spellings() -> [&'static [&'static str]; 2] {
    match engine() {
        Engine::Postgres => [
            &[
                "ssl=require",
                "sslmode=no-verify",
                "ssl=true&sslmode=require",
                "ssl=true&sslfactory=org.postgresql.ssl.NonValidatingFactory",
            ],
            &[
                "ssl=true",
                "sslaccept=strict",
                "sslmode=require&sslaccept=strict",
            ],
        ],
        _ => [
            &[
                "useSSL=true",
                "requireSSL=true",
                "tls=skip-verify",
                "sslaccept=accept_invalid_certs",
            ],
            &[
                "ssl=true",
                "tls=true",
                "sslaccept=strict",
                "ssl={\"rejectUnauthorized\":true}",
                "useSSL=true&verifyServerCertificate=true",
                "ssl_verify_identity=true",
            ],
        ],
    }
}

/// Returns the parameter for the CA file, and the modes from `require` upwards.
fn spellings() -> [&'static str; 4] {
    match engine() {
        Engine::Postgres => ["sslrootcert", "require", "verify-ca", "verify-full"],
        _ => ["ssl_ca", "REQUIRED", "VERIFY_CA", "VERIFY_IDENTITY"],
    }
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn server_without_tls_is_refused() {
    let (fixture, authority) = (Fixture::empty().await, CertAuthority::new());
    let (url, [ca, require, _, full]) = (&fixture.url, spellings());
    let mut cases = format!(
        "--store {url} => ok
         --store {url}?sslMode={require} => does not support TLS
         --store {url}?sslMode={full} => does not support TLS
         --store {url}?{ca}={} => does not support TLS",
        authority.ca_path().display()
    );
    for query in foreign_spellings().concat() {
        cases += &format!("\n--store {url}?{query} => does not support TLS");
    }
    assert_outcomes("init", &cases).await;
}

#[store_test(postgres, mysql, mariadb, every_store)]
async fn server_with_tls_is_verified() {
    let (authority, stranger) = (CertAuthority::new(), CertAuthority::new());
    let identity = authority.issue("server", &["localhost"]);
    fs::set_permissions(&identity.key, fs::Permissions::from_mode(0o600)).unwrap();
    let (cert, key) = (identity.cert.display(), identity.key.display());
    let hba = identity.cert.with_file_name("pg_hba.conf");
    let rules = "hostssl all all 127.0.0.1/32 trust\nhost postgres all 127.0.0.1/32 trust";
    fs::write(&hba, rules).unwrap();
    // The server itself refuses connections that are not encrypted.
    let args = match engine() {
        Engine::Postgres => format!(
            "--ssl=on --ssl_cert_file={cert} --ssl_key_file={key} --hba_file={}",
            hba.display()
        ),
        _ => format!(
            "--ssl-ca={} --ssl-cert={cert} --ssl-key={key} --tls-version=TLSv1.3 \
             --require-secure-transport=ON",
            authority.ca_path().display()
        ),
    };
    let server = SqlServer::start_with(engine(), &Vec::from_iter(args.split(' '))).await;
    let by_address = server.fresh_database().await.url;
    let url = by_address.replace("127.0.0.1", "localhost");
    let (good, bad) = (authority.ca_path(), stranger.ca_path());
    let (good, bad) = (good.display(), bad.display());
    let [ca, require, verify_ca, full] = spellings();
    let mut cases = format!(
        "--store {url}?sslMode={require} => ok
         --store {url}?sslMode={full}&{ca}={good} => ok
         --store {url}?sslMode={verify_ca}&{ca}={good} => ok
         --store {url}?{ca}={good} => ok
         --store {url}?sslMode={full} => give the server's CA
         --store {url}?{ca}=missing.pem => check the paths of the certificates
         --store {url}?sslMode={full}&{ca}={bad} => UnknownIssuer
         --store {url}?sslMode={require}&{ca}={bad} => UnknownIssuer
         --store {url}?{ca}={bad} => UnknownIssuer
         --store {by_address}?sslMode={full}&{ca}={good} => not valid for name
         SSL_CERT_FILE={good} --store {by_address}?sslMode={verify_ca}&{ca}={bad} => certificate lists\n"
    );
    let [unverified, verified] = foreign_spellings();
    for query in unverified {
        cases += &format!("--store {url}?{query} => ok\n");
    }
    for query in verified {
        cases += &format!("--store {url}?{query} => UnknownIssuer\n");
    }
    let encrypted = write_encrypted_key(&authority);
    cases += &format!(
        "--store {url}?sslcert={good} => ok
         --store {url}?sslcert={bad} => UnknownIssuer
         --store {url}?sslcert={cert}&sslkey={} => decrypt the key\n",
        encrypted.display()
    );
    let old = write_version_1_bundle(&authority);
    cases += &format!(
        "--store {url}?sslcert={0}&sslkey={0} => X.509 version 1\n",
        old.display()
    );
    let bundles = copy_as_saved_on_windows(&identity.bundle);
    for (saved, bundle) in copy_as_saved_on_windows(&authority.ca_path())
        .iter()
        .zip(bundles)
    {
        cases += &format!("--store {url}?{ca}={saved}&sslcert={bundle}&sslkey={bundle} => ok\n");
    }
    cases += &match engine() {
        Engine::Postgres => format!(
            "--store {url}?sslmode=disable => no encryption
             --store {url}?sslmode=allow => ok
             --store {url}?sslrootcert=system => UnknownIssuer
             SSL_CERT_FILE={good} --store {url}?sslrootcert=system => ok
             PGSSLROOTCERT={good} --store {url}?sslmode=require => ok
             PGSSLROOTCERT={bad} --store {url}?sslmode=require => UnknownIssuer
             PGSSLMODE=verify-full --store {url} => UnknownIssuer"
        ),
        Engine::MySql => format!("--store {url}?ssl-mode=DISABLED => insecure transport"),
        _ => format!(
            "--store {url}?ssl-mode=DISABLED => Access denied
             --store {url}?useSSL=false => Access denied
             --store {}?useSsl=true => UnknownIssuer",
            url.replacen("mysql:", "jdbc:mariadb:", 1)
        ),
    };
    assert_outcomes("init", &cases).await;

    // sqlx reads the files only once, so the relay must notice a renewal.
    let sidecar = Sidecar::start_with_config(
        vec![("STORE", format!("{url}?{ca}={good}"))],
        "[[sink]]\nname = 'out'\nkind = 'stdout'",
    );
    sidecar.wait_for_log("starting toa-outbox").await;
    let roots = [authority.ca_path(), stranger.ca_path()].map(|path| fs::read(path).unwrap());
    fs::write(authority.ca_path(), roots.concat()).unwrap();
    sidecar
        .wait_for_log("the database certificate has changed")
        .await;
}

#[store_test(postgres, every_store)]
async fn schema_parameter_selects_the_schema() {
    let mut fixture = Fixture::empty().await;
    fixture.execute("CREATE SCHEMA app").await;
    fixture.url += "?schema=app";
    let ddl = fixture.run("init --print").await.stdout;
    assert!(ddl.contains("\"app\"."), "{ddl}");
    fixture.run("init").await;
    assert_eq!(fixture.count_sql("app.outbox").await, 0);
}

#[store_test(postgres, mysql, every_store)]
async fn schemes_of_other_clients_connect() {
    let url = Fixture::empty().await.url;
    let (_, rest) = url.split_once(':').unwrap();
    let schemes = match engine() {
        Engine::Postgres => ["postgresql+psycopg", "jdbc:postgresql"],
        _ => ["mysql2", "jdbc:mariadb"],
    };
    let cases = schemes.map(|scheme| format!("--store {scheme}:{rest} => ok\n"));
    assert_outcomes("init", &cases.concat()).await;
}

#[store_test(postgres, mysql, every_store)]
async fn credentials_may_be_parameters() {
    let url = Fixture::empty().await.url;
    let (scheme, rest) = url.split_once("://").unwrap();
    let (login, address) = rest.split_once('@').unwrap();
    let (user, password) = login.split_once(':').unwrap_or((login, ""));
    let url = format!("jdbc:{scheme}://{address}");
    let cases = format!(
        "--store {url}?user={user}&password={password} => ok
         --store {url}?user=stranger@server&password=hunter2 => stranger@server"
    );
    assert_outcomes("init", &cases).await;
}

//! A URL parameter is applied, harmless or refused, and never weakens TLS.

use std::{fs, os::unix::fs::PermissionsExt};

use test_support::{
    CertAuthority, CliOutput, Fixture, engine,
    sql::{Engine, SqlServer},
    store_test,
};

/// Runs `command` for each line `[VARIABLE=value] ARGUMENT... => OUTCOME`. The outcome is `ok`, or
/// a part of the error.
async fn assert_outcomes(command: &str, cases: &str) {
    let mut failures = Vec::new();
    for case in cases.lines().map(str::trim).filter(|it| !it.is_empty()) {
        let (input, expected) = case.split_once(" => ").unwrap();
        let mut process = tokio::process::Command::new(env!("CARGO_BIN_EXE_toa-outbox"));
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
        PG?ssl=true => sslmode=verify-full
        PG?sslaccept=strict => sslmode=verify-full
        PG?sslmode=require&channel_binding=require => `channel_binding`
        PG?sslMode=VERIFY_IDENTITY => verify-full
        PG?sslmode= => `sslmode`
        PG?sslmode => parameter 1
        PG?sslmod=require => did you mean `sslmode`
        PG?sslmode=require&ssl-mode=disable => twice
        PG?sslmode=disable&sslrootcert=ca.pem => sslmode=verify-full
        PG?sslcert=ca.pem => `sslkey`
        PG?sslcrl=crl.pem => `sslcrl`
        PG?port=x => `port`
        PG#?sslmode=require => %23
        PG?connect_timeout=5?sslmode=require => `&`
        PG?application_name=a;sslmode=require => `&`
        PG?password=a&hunter2=b => parameter 2
        PG?sslpassword=hunter2 => `sslpassword`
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
        MY?ssl=true => ssl-mode=VERIFY_IDENTITY
        MY?ssl={\"rejectUnauthorized\":true} => ssl-mode=VERIFY_IDENTITY
        MY?sslaccept=strict => ssl-mode=VERIFY_IDENTITY
        MY?tls=true => ssl-mode=VERIFY_IDENTITY
        MY?useSSL=true => ssl-mode=VERIFY_IDENTITY
        MY?sslmode=verify-full => VERIFY_IDENTITY
        MY?password=hunter2 => user:password@
        MY?schema=app => `schema`
        TOA_OUTBOX_STORE=mysql://db/shop?ssl=true => ssl-mode=VERIFY_IDENTITY
        --store sqlite:shop.db?mode=rwc&_busy_timeout=5000 => ok
        --store sqlite:shop.db?mode=ro&mode=rw => twice
        --store sqlite:shop.db?mode=RWC&cache=Private => ok
        --store jdbc:postgresql://db/shop?user=me&password=hunter2&currentSchema=app => ok
        --store jdbc:postgresql:shop => postgres://user:password@host/database
        --store jdbc:mysql://db/shop?user=me&password=hunter2 => mysql://user:password@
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
        --store mongodb://db/shop?tlsCA=ca.pem => tlscafile
        --store mongodb://db/shop?authMechanism=hunter2 => mechanism
        --store mongodb://db/shop&tls=true => `&`
        --store mongodb://db/shop?appName=a;tls=true => `&`
        --store mongodb://me:12?hunter2=a@db/shop => percent-encoded
        MQ?heartbeat=5&connection_timeout=1000 => ok
        MQ?heartbeat=soon => `heartbeat`
        MQ?ssl=true => amqps://
        MQ?verify=verify_peer => always verifies
        MQ?cacertfile=ca.pem => amqp_ca
        MQ#ssl=true => %23";
    let cases = cases
        .replace("PG?", "PG_URL?")
        .replace("PG#", "PG_URL#")
        .replace("PG ", "PG_URL ")
        .replace("PG_URL", "--store postgres://me:hunter2@db/shop")
        .replace("MY", "--store mysql://me:hunter2@db/shop")
        .replace("MQ", "--amqp amqp://me:hunter2@mq/shop");
    assert_outcomes("config", &cases).await;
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
    let cases = format!(
        "--store {url} => ok
         --store {url}?sslMode={require} => does not support TLS
         --store {url}?sslMode={full} => does not support TLS
         --store {url}?{ca}={} => does not support TLS",
        authority.ca_path().display()
    );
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
            "--ssl-cert={cert} --ssl-key={key} --tls-version=TLSv1.3 --require-secure-transport=ON"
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
        _ => format!("--store {url}?ssl-mode=DISABLED => Access denied"),
    };
    assert_outcomes("init", &cases).await;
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

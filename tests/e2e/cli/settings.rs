//! Configuration parsing and validation.
//!
//! Test tables have one case per line: `input => expected fragment | expected fragment`.

use std::{
    path::Path,
    process::{Command, Output},
};

use tempfile::TempDir;

/// The config file, environment and arguments of one invocation.
#[derive(Default)]
pub struct Input {
    pub file: String,
    pub env: Vec<(String, String)>,
    pub args: Vec<String>,
}

#[test]
fn rejects_invalid_variables() {
    let variable = |text: &str| {
        let (name, value) = text.split_once('=').unwrap();
        Input {
            env: vec![(name.to_owned(), value.to_owned())],
            ..Input::default()
        }
    };
    assert_errors(
        variable,
        r#"
TOA_OUTBOX_INTERVALL=hunter2 => TOA_OUTBOX_INTERVALL | did you mean TOA_OUTBOX_INTERVAL?
TOA_OUTBOX_STOR=mongodb://me:hunter2@db => TOA_OUTBOX_STOR | did you mean TOA_OUTBOX_STORE?
TOA_OUTBOX_MONGODB=mongodb://me:hunter2@db => `TOA_OUTBOX_MONGODB` | use TOA_OUTBOX_STORE
TOA_OUTBOX_MONGODB_FILE=secret => `TOA_OUTBOX_MONGODB_FILE` | use TOA_OUTBOX_STORE_FILE
TOA_OUTBOX_DATABASE_NAME=shop => TOA_OUTBOX_DATABASE_NAME | unknown setting
TOA_OUTBOX_XYZZY_PLUGH=1 => unknown setting; expected one of TOA_OUTBOX_STORE
TOA_OUTBOX_INTERVAL=soon => `TOA_OUTBOX_INTERVAL` (environment) | a duration such as "5s"
TOA_OUTBOX_INTERVAL=9 => "9ms" | from 10ms to 1h
TOA_OUTBOX_INTERVAL=mongodb://me:hunter2@db => TOA_OUTBOX_INTERVAL | a duration
TOA_OUTBOX_BATCH=0 => TOA_OUTBOX_BATCH | positive integer
TOA_OUTBOX_BATCH=10001 => TOA_OUTBOX_BATCH | from 1 to 10000
TOA_OUTBOX_RETENTION=-1 => TOA_OUTBOX_RETENTION | from 1s to 2147483647s
TOA_OUTBOX_RETENTION=0 => TOA_OUTBOX_RETENTION | from 1s | `forever`
TOA_OUTBOX_RETENTION=30M => TOA_OUTBOX_RETENTION | `min` or `months` | ambiguous
TOA_OUTBOX_INTERVAL=1M => TOA_OUTBOX_INTERVAL | `min` or `months` | ambiguous
TOA_OUTBOX_STORE="mongodb://me:hunter2@db" => TOA_OUTBOX_STORE | remove the quotes
TOA_OUTBOX_AMQP="amqp://me:hunter2@a" "amqp://b" => URI 1 of 2 | remove the quotes
TOA_OUTBOX_DATABASE='shop' => TOA_OUTBOX_DATABASE | remove the quotes
TOA_OUTBOX_STORE_FILE=quoted => TOA_OUTBOX_STORE_FILE | remove the quotes
TOA_OUTBOX_STORE_FILE=latin1 => TOA_OUTBOX_STORE_FILE | save it as UTF-8
TOA_OUTBOX_AMQP=amqp://me:hunter2@a:5672,b:5672/shop => URI 1 of 1 | give each a URI of its own
TOA_OUTBOX_MAX_IN_FLIGHT=1e3 => TOA_OUTBOX_MAX_IN_FLIGHT | positive integer
TOA_OUTBOX_DEFER=hunter2 => TOA_OUTBOX_DEFER | expected a boolean
TOA_OUTBOX_AUTO_MIGRATE= => TOA_OUTBOX_AUTO_MIGRATE | expected a value
TOA_OUTBOX_CONSUMER_GRACE=1h => `TOA_OUTBOX_CONSUMER_GRACE` (environment) | `Settings::consumer_grace`
TOA_OUTBOX_STORE=postgres://db/shop?backlog_limit=5 => `backlog_limit` has no effect in a URL | Rust library
TOA_OUTBOX_BACKLOG_LIMIT=64XB => `TOA_OUTBOX_BACKLOG_LIMIT` (environment) | such as 100000 | 64MiB
TOA_ATOMICITY_INTERVAL=2m => TOA_ATOMICITY_INTERVAL | from 10ms to 1m
TOA_OUTBOX_DATABASE= => TOA_OUTBOX_DATABASE | omit it
TOA_OUTBOX_STORE= => TOA_OUTBOX_STORE | omit it
TOA_OUTBOX_STORE=http://me:hunter2@db => `TOA_OUTBOX_STORE` (environment) | starts with mongodb://
TOA_OUTBOX_STORE=mongodb://me:hun ter2/hunter2@db => percent-encoded
TOA_OUTBOX_STORE=mongodb://me:hunter2@db/?w=majority&tls=maybe => TOA_OUTBOX_STORE | connection string
TOA_OUTBOX_AMQP=me:hunter2@mq => `TOA_OUTBOX_AMQP` (environment) | scheme must be amqp or amqps
TOA_OUTBOX_AMQP=amqp://a http://me:hunter2@b => URI 2 of 2 | scheme must be amqp or amqps
TOA_OUTBOX_AMQP=amqp://me:hunter2@mq:port => URI 1 of 1 | percent-encode
TOA_OUTBOX_LISTEN=everywhere => TOA_OUTBOX_LISTEN | 127.0.0.1:9090
TOA_OUTBOX_LISTEN=127.0.0.1:99999 => TOA_OUTBOX_LISTEN | a port, or an address
TOA_OUTBOX_LOG_FORMAT=yaml => TOA_OUTBOX_LOG_FORMAT | text or json
TOA_OUTBOX_LOG_LEVEL=verbose => TOA_OUTBOX_LOG_LEVEL | warn,toa_outbox=debug
TOA_OUTBOX_CONFIG=nowhere.toml => "nowhere.toml" for `TOA_OUTBOX_CONFIG` (environment) | cannot read | check its path
TOA_OUTBOX_CONFIG=folder => TOA_OUTBOX_CONFIG | cannot read
TOA_OUTBOX_STORE_FILE=hunter2 => TOA_OUTBOX_STORE_FILE | cannot read
TOA_OUTBOX_CONSOLE_TOKENS=hunter2 => TOA_OUTBOX_CONSOLE_TOKENS | cannot read
TOA_OUTBOX_STORE_FILE=empty => TOA_OUTBOX_STORE_FILE | the file is empty
TOA_OUTBOX_STORE_FILE=secret => TOA_OUTBOX_STORE_FILE | from secret | connection string such as
TOA_OUTBOX_AMQP_FILE=folder => TOA_OUTBOX_AMQP_FILE | cannot read
TOA_OUTBOX_AMQP_FILE=secret => TOA_OUTBOX_AMQP_FILE | from secret | scheme must be amqp or amqps
"#,
    );
}

#[test]
fn rejects_invalid_flags() {
    let flags = |text: &str| Input {
        args: text.split(' ').map(str::to_owned).collect(),
        ..Input::default()
    };
    assert_errors(
        flags,
        r#"
--interval 5000 => `--interval` (command line) | a duration such as
--intervall 5 => --intervall | --interval
--defer=maybe => --defer | a boolean
--listen ::1 => --listen | [::]:9090
--log-level infoo => --log-level | info
--config nowhere.toml => `--config` (command line) | cannot read
--store mongodb://me:hunter2@db --store-file secret => --store-file | --store is also set | remove one
mongodb://me:hunter2@db => unexpected argument | …@db | --help
--store => --store | value is required
--mongodb mongodb://me:hunter2@db => '--mongodb' | use --store
--mongodb=mongodb://me:hunter2@db => '--mongodb' | use --store
--mongodb-file secret => '--mongodb-file' | use --store-file
--amqp amqps://me:hunter2@ => `--amqp` (command line)
"#,
    );
}

#[test]
fn rejects_invalid_files() {
    let file = |text: &str| Input {
        file: text.replace(r"\n", "\n"),
        ..Input::default()
    };
    assert_errors(
        file,
        r#"
interval = => toa-outbox.toml line 1 | invalid TOML
batch = 1\nstore = mongodb://me:hunter2@db => toa-outbox.toml line 2 | invalid TOML
store = "mongodb://me:hunter2@db => toa-outbox.toml line 1 | invalid TOML
batch = 1\nbatch = 2 => toa-outbox.toml line 2 | duplicate key
\nintervall = 5 => `intervall` (toa-outbox.toml line 2) | did you mean interval?
components = 5 => components | did you mean component?
config = "x" => config | unknown setting
password = "hunter2" => password | unknown setting
interval = 5000 => `interval` (toa-outbox.toml line 1) | a duration such as "5s"
interval = "-5s" => interval | a duration
batch = 1.5 => batch | positive integer
defer = "hunter2" => defer | a boolean
backlog_limit = "64MiB" => `backlog_limit` (toa-outbox.toml line 1) | Rust library | TOA_OUTBOX_BACKLOG_LIMIT
sink_timeout = "5s" => `sink_timeout` (toa-outbox.toml line 1) | `Settings::sink_timeout`
retention = 3600 => retention | `forever`, or a duration
store = ["mongodb://me:hunter2@db"] => store | expected a string
mongodb = "mongodb://me:hunter2@db" => `mongodb` (toa-outbox.toml line 1) | use store
mongodb_file = "secret" => `mongodb_file` (toa-outbox.toml line 1) | use store_file
store = "mongodb://me:hunter2@" => `store` (toa-outbox.toml line 1) | connection string
\nstore = "mongodb://me:hunter2@${NO_SUCH_HOST}" => `store` (toa-outbox.toml line 2) | NO_SUCH_HOST is not set
store = "mongodb://me:${hunter2@db" => store | $${
amqp = [["hunter2"]] => amqp | array of strings
amqp = [] => amqp | non-empty
listen = true => listen | a port
sink = "hunter2" => sink | expected a sequence
sink = ["hunter2"] => sink[0] | a [[sink]] table
[component]\nname = "pots" => component | expected a sequence
[[component]]\nname = "pots" => `component[0].namespace` (toa-outbox.toml line 1) | required
amqp = "amqp://me:hunter2@mq"\namqp_file = "secret" => `amqp_file` (toa-outbox.toml line 2) | amqp is also set
"#,
    );
}

const COMPONENT: &str = "[[component]]\nnamespace = \"tea\"\nname = \"pots\"\n";

#[test]
fn rejects_invalid_components() {
    let component = |text: &str| Input {
        file: COMPONENT.to_owned() + &text.replace(r"\n", "\n"),
        ..Input::default()
    };
    assert_errors(
        component,
        r#"
outbx = "x" => `component[0].outbx` (toa-outbox.toml line 4) | unknown setting | `outbox`
exchange = "pots" => `component[0].exchange` (toa-outbox.toml line 4) | unknown setting
integrity = 2 => integrity | a boolean
labels = "created" => labels | a sequence
labels = ["create"] => labels | expected created | [[component.label]]
labels = ["created", "created"] => component tea.pots | "created" is declared twice | toa-outbox.toml line 3
outbox = "tea_pots" => different collections
collection = "a$b" => invalid collection name "a$b"
[[component]]\nnamespace = "tea"\nname = "pots" => component tea.pots | declared twice | line 6
[[component]]\nnamespace = "tea"\nname = "cups"\noutbox = "tea_pots_outbox" => component tea.cups | its own outbox
label = 1 => label | a sequence
[[component.label]]\nwhen = "true" => `component[0].label[0].name` (toa-outbox.toml line 4) | required
[[component.label]]\nname = "created" => "created" is declared twice
[[component.label]]\nname = "too hot" => "too hot": it contains whitespace
"#,
    );
}

#[test]
fn rejects_invalid_labels() {
    let label = |text: &str| Input {
        file: format!("{COMPONENT}[[component.label]]\nname = \"boiled\"\n{text}"),
        ..Input::default()
    };
    assert_errors(
        label,
        r#"
wen = "true" => `component[0].label[0].wen` (toa-outbox.toml line 6) | `when`
when = [] => label[0].when | a string
when = "state.temperature >" => `component[0].label[0].when` (toa-outbox.toml line 6)
when = "state.temperature >" => expected a CEL expression; line 1, column
when = "sate.temperature > 1" => label[0].when | unknown variable sate; expected one of origin, state, trailers, input, payload, key, headers
when = "length(state) > 1" => label[0].when | unknown function length
when = "1 + 1" => label[0].when | expected true or false
payload = "{'t': state.temperature" => label[0].payload | CEL expression
payload = "" => label[0].payload | CEL expression
"#,
    );
    let deep = format!("when = \"{}true{}\"", "(".repeat(3000), ")".repeat(3000));
    assert_errors(label, &format!("{deep} => label[0].when"));
}

#[test]
fn rejects_invalid_sinks() {
    let sink = |text: &str| Input {
        file: format!("[[sink]]\nevents = [\"*\"]\n{}", text.replace(r"\n", "\n")),
        ..Input::default()
    };
    assert_errors(
        sink,
        r#"
kind = "http" => `sink[0].name` (toa-outbox.toml line 1) | required
name = "a/b"\nkind = "stdout" => `sink[0].name` (toa-outbox.toml line 3) | letters, digits
name = "amqp"\nkind = "stdout" => sink[0].name | reserved for the AMQP sink
name = "hook" => sink[0].kind | expected one of `amqp`, `http`, `file`, `stdout`
name = "hook"\nkind = "hunter2" => `sink[0].kind` (toa-outbox.toml line 4) | `http`
name = "log"\nkind = "file" => sink[0].path | required
name = "log"\nkind = "file"\npath = "x"\nurl = "http://x" => `sink[0].url` (toa-outbox.toml line 6) | requires kind = "amqp" or "http"
name = "log"\nkind = "file"\npath = "x"\nmax_size = "0B" => sink[0].max_size | a size such as
name = "log"\nkind = "file"\npath = "x"\nmax_size = 100 => sink[0].max_size | a size such as
name = "log"\nkind = "stdout"\npassphrase = "hunter2" => `sink[0].passphrase` (toa-outbox.toml line 5) | unknown setting
name = "log"\nkind = "stdout"\nretry = "webhok" => sink[0].retry | `webhook`
name = "log"\nkind = "stdout"\nstart = "then" => sink[0].start | `now`
name = "log"\nkind = "stdout"\norder = "lanes" => `sink[0].order` (toa-outbox.toml line 5) | `commit`
name = "log"\nkind = "stdout"\norder = true => sink[0].order | `commit`
name = "log"\nkind = "stdout"\nstart = "beginning" => `sink[0].start` (toa-outbox.toml line 5) | expected "backlog"
name = "log"\nkind = "stdout"\norder = "commit"\nstart = "backlog" => `sink[0].start` (toa-outbox.toml line 6) | expected "beginning"
name = "log"\nkind = "stdout"\norder = "audit"\nstart = "backlog" => sink[0].start | expected "beginning"
name = "log"\nkind = "stdout"\norder = "audit"\nstart = "then" => sink[0].start | `now`
name = "log"\nkind = "stdout"\norder = "audit"\nretry = "webhook" => `sink[0].retry` (toa-outbox.toml line 6) | expected "forever"
name = "log"\nkind = "stdout"\norder = "audit"\nretry = "forevr" => sink[0].retry | `forever`
name = "log"\nkind = "stdout"\norder = "audit"\nmax_attempts = 3 => `sink[0].max_attempts` (toa-outbox.toml line 6) | retries forever
name = "log"\nkind = "stdout"\norder = "audit"\nmax_attempts = 0 => sink[0].max_attempts | positive integer
name = "log"\nkind = "stdout"\norder = "commit"\nrate_limit = 5 => sink[0].rate_limit | a table such as
name = "log"\nkind = "stdout"\nmax_attempts = 0 => `sink[0].max_attempts` (toa-outbox.toml line 5) | positive integer
name = "log"\nkind = "stdout"\nmax_attempts = -2 => sink[0].max_attempts | positive integer
name = "log"\nkind = "stdout"\nretry = "forever"\ndead_letter_ttl = "90d" => `sink[0].dead_letter_ttl` (toa-outbox.toml line 6) | retries forever
name = "log"\nkind = "stdout"\nretry = "forever"\nmax_attempts = 3 => `sink[0].max_attempts` (toa-outbox.toml line 6) | retries forever
name = "log"\nkind = "stdout"\nrate_limit = "hunter2" => sink[0].rate_limit | a table such as
name = "log"\nkind = "stdout"\nrate_limit = false => sink[0].rate_limit | a table such as
name = "log"\nkind = "stdout"\nrate_limit = { per = "1s" } => `sink[0].rate_limit` (toa-outbox.toml line 5) | `requests`, `bytes` or both
name = "log"\nkind = "stdout"\nrate_limit = { requests = 0 } => `sink[0].rate_limit.requests` (toa-outbox.toml line 5) | positive integer
name = "log"\nkind = "stdout"\nrate_limit = { bytes = "4B", burst = 5 } => sink[0].rate_limit.burst | unknown setting
name = "log"\nkind = "stdout"\nrate_limit = { requests = 1, per = "2d" } => sink[0].rate_limit.per | at most 24h
name = "log"\nkind = "stdout"\nrate_limit = { requests = 1, per = "0s" } => sink[0].rate_limit.per | above zero
name = "log"\nkind = "stdout"\nafter_outage = "wait" => `sink[0].after_outage` (toa-outbox.toml line 5) | `canary`
name = "log"\nkind = "stdout"\n[[sink]]\nname = "log"\nkind = "stdout" => `sink[1].name` (toa-outbox.toml line 6) | duplicate
name = "log"\nkind = "stdout"\n[[sink]]\nname = "b"\nkind = "stdout"\nevents = [] => sink[1].events | at least one
name = "log"\nkind = "stdout"\n[[sink]]\nname = "b"\nkind = "stdout"\nevents = ["shop.a.*,shop.b.*"] => sink[1].events | has a comma
name = "hook"\nkind = "http"\nsecret = "hunter2" => sink[0].url | required
name = "hook"\nkind = "http"\nsecret = [["hunter2"]] => `sink[0].secret` (toa-outbox.toml line 5) | expected a string
name = "hook"\nkind = "http"\nsecret = hunter2 => toa-outbox.toml line 5 | invalid TOML
name = "hook"\nkind = "http"\nurl = "http://x/hunter2"\nsecret = "hunter2" => `sink[0].secret` (toa-outbox.toml line 6) | whsec_ followed by padded base64
name = "hook"\nkind = "http"\nurl = "ftp://x/hunter2"\nsecret = "hunter2 and more" => `sink[0].url` (toa-outbox.toml line 5)
name = "hook"\nkind = "http"\nurl = "http://x"\nsecret_file = "whsec_hunter2" => `sink[0].secret_file` (toa-outbox.toml line 6) | cannot read the file
name = "hook"\nkind = "http"\nurl = "http://x"\nbearer_token_file = "empty" => "empty" for `sink[0].bearer_token_file` | the file is empty
name = "hook"\nkind = "http"\nurl = "http://x"\nheader_files = { Authorization = "Bearer hunter2" } => `sink[0].header_files.Authorization` | cannot read the file
name = "hook"\nkind = "http"\nurl = "http://x"\nsecret = "hunter2"\nsecret_file = "secret" => sink[0].secret_file | also set
name = "hook"\nkind = "http"\nurl = "http://x"\npassword = "hunter2" => sink[0].password | also set `username`
name = "hook"\nkind = "http"\nurl = "http://x"\nheaders = { Connection = "hunter2" } => `sink[0].headers.Connection` (toa-outbox.toml line 6) | controls this header
name = "hook"\nkind = "http"\nurl = "http://x"\nheaders = { "Authorization: Bearer hunter2" = "" } => `sink[0].headers` (toa-outbox.toml line 6) | header names
name = "hook"\nkind = "http"\nurl = "http://x"\nheaders = { "Authorization: Bearer hunter2" = [] } => `sink[0].headers.…` (toa-outbox.toml line 6) | expected
name = "hook"\nkind = "http"\nurl = "http://x"\nheaders = { "Authorization: Bearer hunter2" = "${UNSET}" } => `sink[0].headers.…` (toa-outbox.toml line 6) | UNSET is not set
name = "hook"\nkind = "http"\nurl = "http://x"\n"Authorization: Bearer hunter2" = "x" => `sink[0].…` (toa-outbox.toml line 6) | unknown setting
"#,
    );
}

#[test]
fn rejects_invalid_brokers() {
    let sink = |text: &str| Input {
        file: format!("[[sink]]\nkind = \"amqp\"\n{}", text.replace(r"\n", "\n")),
        env: vec![("TOA_OUTBOX_AMQP".into(), "amqp://me:hunter2@main".into())],
        ..Input::default()
    };
    assert_errors(
        sink,
        r#"
name = "mq" => `sink[0].url` (toa-outbox.toml line 1) | url_file
name = "mq"\nurl = [] => sink[0].url | non-empty
name = "mq"\nurl = ["amqp://a", "http://me:hunter2@b"] => `sink[0].url` (toa-outbox.toml line 4) | URI 2 of 2
name = "mq"\nurl = "amqp://a"\nurl_file = "secret" => sink[0].url_file | url is also set
name = "mq"\nurl_file = "nowhere" => `sink[0].url_file` (toa-outbox.toml line 4) | cannot read
name = "mq"\nurl_file = "secret" => `sink[0].url_file` (toa-outbox.toml line 4) | scheme must be amqp or amqps
name = "mq"\nurl = "amqps://a"\nca = "nowhere" => `sink[0].ca` (toa-outbox.toml line 5) | PEM file
name = "mq"\nurl = "amqps://a"\ncert = "secret" => `sink[0].cert` (toa-outbox.toml line 5) | also set the matching private key
name = "mq"\nurl = "amqp://a"\ntimeout = "2d" => `sink[0].timeout` (toa-outbox.toml line 5) | from 1ms to 1 day
name = "mq"\nurl = "amqp://a"\nconcurrency = 0 => sink[0].concurrency | positive integer
name = "mq"\nurl = "amqp://a"\nmax_attempts = 3 => sink[0].max_attempts | retries forever | change `retry`
name = "mq"\nurl = "amqp://a"\npath = "x" => sink[0].path | requires kind = "file"
name = "amqp"\nurl = "amqp://me:hunter2@a" => sink[0].url | `amqp` setting (environment) is also set
name = "amqp"\n[[sink]]\nname = "b"\nkind = "http"\nurl = ["http://a/hunter2", "http://b"] => sink[1].url | expected a string
"#,
    );
}

#[test]
fn rejects_invalid_addressing() {
    let sink = |text: &str| Input {
        file: format!("[[sink]]\nname = 'amqp'\nkind = 'amqp'\n{text}").replace(r"\n", "\n"),
        ..Input::default()
    };
    assert_errors(
        sink,
        r#"
encodng = "json" => `sink[0].encodng` (toa-outbox.toml line 4) | unknown setting | did you mean encoding?
encoding = "jsn" => sink[0].encoding | `json` | `msgpack`
encoding = 1 => encoding | expected one of
cloud_events = "maybe" => cloud_events | a boolean
headers = "hunter2" => headers | a map
exchange = "{namespace}.{lable}" => `sink[0].exchange` (toa-outbox.toml line 4) | unknown variable lable | label
exchange = "" => `sink[0].exchange` (toa-outbox.toml line 4) | set `routing_key`
exchange_type = "topics" => exchange_type | `topic` | `x-consistent-hash`
routing_key = "{payload.colour}" => mandatory | routes by content
exchange_type = "headers" => mandatory | routes by content
exchange_type = "fanout"\nrouting_key = "pots" => routing_key | fanout
expiration = 60000 => expiration | a duration
headers = { token = "{hunter2}" } => headers.token | CEL
routing_key = "pots.{stat.colour}" => routing_key | unknown variable stat
routing_key = "state.colour" => routing_key | put it in braces: {state.colour}
routing_key = "{state.colour" => routing_key | unclosed {
headers = { colour = "'pot ' + state.colour" } => headers.colour | in braces
correlation_id = "headers.request_id" => correlation_id | in braces
priority = true => priority | from 0 to 255
"#,
    );
}

#[test]
fn rejects_invalid_filters_and_templates() {
    let sink = |text: &str| Input {
        file: format!("[[sink]]\nname = 'out'\n{text}").replace(r"\n", "\n"),
        ..Input::default()
    };
    assert_errors(
        sink,
        r#"
kind = "stdout"\nfilter = "payload.total >" => `sink[0].filter` (toa-outbox.toml line 4) | CEL expression
kind = "stdout"\nfilter = "paylod.total > 1" => `sink[0].filter` (toa-outbox.toml line 4) | unknown variable paylod
kind = "stdout"\nfilter = "1 + 1" => sink[0].filter | expected true or false
kind = "stdout"\nfilter = "" => sink[0].filter | CEL expression
kind = "stdout"\nfilter = ["true"] => sink[0].filter | a string
kind = "stdout"\nheaders = { a = "{hunter2" } => `sink[0].headers.a` (toa-outbox.toml line 4) | CEL
kind = "stdout"\nexchange = "x" => `sink[0].exchange` (toa-outbox.toml line 4) | requires kind = "amqp"
kind = "file"\npath = "{label}.jsonl" => `sink[0].path` (toa-outbox.toml line 4) | cannot be a template
kind = "http"\nurl = "http://x/hunter2/{paylod.id}" => `sink[0].url` (toa-outbox.toml line 4) | CEL
kind = "http"\nurl = "http://{key}/hunter2" => `sink[0].url` (toa-outbox.toml line 4) | only the path and the query
kind = "http"\nurl = "http://x/hunter2/{key}"\nbatch_size = 2 => `sink[0].url` (toa-outbox.toml line 4) | remove `batch_size`
kind = "http"\nurl = "http://x"\nheaders = { a = "hunter2{key" } => `sink[0].headers.a` (toa-outbox.toml line 5) | CEL
kind = "http"\nurl = "http://x"\nheaders = { a = "{key}" }\nbatch_size = 2 => `sink[0].headers.a` (toa-outbox.toml line 5) | remove `batch_size`
kind = "http"\nurl = "http://x"\nheaders = { host = "{key}" } => `sink[0].headers.host` (toa-outbox.toml line 5) | must not choose the host
kind = "http"\nurl = "http://x"\nheaders = { toa-row = "{key}" } => `sink[0].headers.toa-row` (toa-outbox.toml line 5) | controls this header
"#,
    );
}

#[test]
fn missing_kind_names_its_feature() {
    let sink = |kind: &str| Input {
        file: format!("[[sink]]\nname = 'out'\nkind = '{kind}'\npassword = 'hunter2'"),
        ..Input::default()
    };
    let origin = "`sink[0].kind` (toa-outbox.toml line 3)";
    if !cfg!(feature = "kafka") {
        assert_errors(sink, &format!("kafka => {origin} | `--features kafka`"));
    }
    if !cfg!(feature = "nats") {
        assert_errors(sink, &format!("nats => {origin} | `--features nats`"));
    }
    if !cfg!(feature = "aws") {
        assert_errors(sink, &format!("sqs => {origin} | `--features aws`"));
    }
}

#[test]
fn rejects_conflicting_layers() {
    let both = |_: &str| Input {
        env: vec![
            ("TOA_OUTBOX_STORE".into(), "mongodb://me:hunter2@db".into()),
            ("TOA_OUTBOX_STORE_FILE".into(), "secret".into()),
        ],
        ..Input::default()
    };
    assert_errors(
        both,
        "=> TOA_OUTBOX_STORE_FILE | TOA_OUTBOX_STORE is also set",
    );
    let invalid_name = |_: &str| Input {
        file: COMPONENT.into(),
        env: vec![("TOA_EVENTS_TEA_POTS".into(), "created,boiled".into())],
        ..Input::default()
    };
    assert_errors(
        invalid_name,
        "=> `TOA_EVENTS_TEA_POTS` (environment) | cannot list \"created,boiled\" | separate names with spaces",
    );
    let quoted = |_: &str| Input {
        file: "[[sink]]\nname = 'hook'\nkind = 'http'\nusername = 'me'\npassword = '${PASSWORD}'"
            .into(),
        env: vec![("PASSWORD".into(), "\"hunter2\"".into())],
        ..Input::default()
    };
    assert_errors(
        quoted,
        "=> sink[0].password | in PASSWORD, remove the quotes",
    );
    // A value is validated even if a higher layer overrides it.
    let overridden = |_: &str| Input {
        file: "interval = '1ms'".into(),
        args: vec!["--interval".into(), "100ms".into()],
        ..Input::default()
    };
    assert_errors(
        overridden,
        "=> \"1ms\" for `interval` (toa-outbox.toml line 1)",
    );
}

/// Uses a full config file, with overrides from the environment and the command line.
#[test]
fn config_shows_sources_and_redacts_passwords() {
    let dir = TempDir::new().unwrap();
    let mut input = Input {
        file: FULL_CONFIG.into(),
        env: vec![
            ("TOA_OUTBOX_BATCH".into(), "60".into()),
            ("TOA_OUTBOX_MAX_IN_FLIGHT".into(), "7".into()),
        ],
        args: ["--json", "--max-in-flight", "8"].map(str::to_owned).into(),
    };
    let text = String::from_utf8(run_config(dir.path(), &input).stdout).unwrap();
    assert!(!text.contains("hunter2"), "{text}");
    let json: serde_json::Value = serde_json::from_str(&text).unwrap();
    for row in EXPECTED_SETTINGS.trim().lines() {
        let [name, value, origin] = row.split(" | ").collect::<Vec<_>>()[..] else {
            panic!("{row}");
        };
        let setting = &json["settings"][name];
        assert_eq!(setting["value"].to_string(), value, "{name}");
        assert_eq!(setting["origin"], origin, "{name}");
    }
    for (row, sink) in EXPECTED_SINKS
        .trim()
        .lines()
        .zip(json["sinks"].as_array().unwrap())
    {
        let fields = [&sink["to"], &sink["order"], &sink["start"], &sink["retry"]];
        let fields = fields.map(ToString::to_string).join(" | ");
        assert_eq!(
            format!("{} | {fields}", sink["name"].as_str().unwrap()),
            row
        );
    }
    let limited = &json["sinks"][5];
    let limit = serde_json::json!({ "requests": 5, "bytes": null, "per": "1m" });
    assert_eq!(limited["rate_limit"], limit);
    assert_eq!(limited["after_outage"], "hold");
    assert_eq!(limited["max_attempts"], 5);
    assert_eq!(limited["encoding"], "msgpack");
    assert_eq!(limited["exchange"], "{label}.of.{name}");
    assert_eq!(limited["filter"], "label != 'sync'");
    let component = &json["components"][0];
    assert_eq!(component["outbox"], "tea_pots_outbox");
    assert_eq!(
        component["labels"].to_string(),
        r#"["created","sync","boiled"]"#
    );

    let condition = &component["label"][0]["when"];
    assert!(
        condition.as_str().unwrap().contains(">= 100"),
        "{component}"
    );
    assert_eq!(component["origin"], "toa-outbox.toml line 11");
    let events = ("TOA_EVENTS_TEA_POTS".into(), "created boiled".into());
    input.env.push(events);
    input.args.clear();
    let text = String::from_utf8(run_config(dir.path(), &input).stdout).unwrap();
    assert!(
        text.contains("tea.pots") && text.contains("toa-outbox.toml line 4"),
        "{text}"
    );
    for part in [
        "created boiled ",
        "environment: TOA_EVENTS_TEA_POTS",
        "when: origin != null",
        "payload: {'id': state._id",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(!text.contains("hunter2"), "{text}");
}

#[test]
fn key_given_instead_of_its_path_is_not_printed() {
    let key = "'-----BEGIN PRIVATE KEY----- hunter2'";
    let sinks = [
        "",
        "amqp = 'amqps://mq'",
        "[[sink]]\nname = 'log'\nkind = 'file'\npath = 'events'",
        "[[sink]]\nname = 'other'\nkind = 'amqp'\nurl = 'amqp://mq'",
    ];
    for setting in ["amqp_ca", "amqp_cert", "amqp_key"] {
        for sink in sinks {
            let input = Input {
                file: format!("{setting} = {key}\n{sink}"),
                ..Input::default()
            };
            let output = run_config(TempDir::new().unwrap().path(), &input);
            let output = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert!(
                output.contains(setting) && !output.contains("hunter2"),
                "{output}"
            );
        }
    }
}

#[test]
fn secret_files_and_layer_precedence_apply() {
    let dir = TempDir::new().unwrap();
    let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
    write("uri", "mongodb://me:hunter2@mounted/tea\n");
    write(
        "mine.toml",
        "batch = 1\nstore = \"mongodb://me:hunter2@mine\"",
    );
    write("theirs.toml", "batch = 2");
    let input = Input {
        file: "batch = 3".into(),
        env: vec![
            ("TOA_OUTBOX_STORE_FILE".into(), "uri".into()),
            ("TOA_OUTBOX_CONFIG".into(), "theirs.toml".into()),
        ],
        args: ["--json", "--config", "mine.toml"]
            .map(str::to_owned)
            .into(),
    };
    let text = String::from_utf8(run_config(dir.path(), &input).stdout).unwrap();
    let json: serde_json::Value = serde_json::from_str(&text).unwrap();
    let settings = &json["settings"];
    assert_eq!(settings["store"]["value"], "mongodb://…@mounted/tea");
    assert_eq!(
        settings["store"]["origin"],
        "environment, from uri: TOA_OUTBOX_STORE_FILE"
    );
    assert_eq!(settings["batch"]["value"], 1);
    assert_eq!(settings["config"]["origin"], "command line: --config");
}

#[test]
fn variables_expand_after_parsing() {
    let dir = TempDir::new().unwrap();
    let input = Input {
        file: "database = 'a$b-$${c}-${NAME}'\nbatch = '${ROWS}'".into(),
        env: vec![
            ("NAME".into(), "x'\ndefer = true".into()),
            ("ROWS".into(), "7".into()),
        ],
        args: vec!["--json".into()],
    };
    let output = run_config(dir.path(), &input);
    let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let settings = &json["settings"];
    assert_eq!(settings["database"]["value"], "a$b-${c}-x'\ndefer = true");
    assert_eq!(settings["batch"]["value"], 7);
    assert_eq!(settings["defer"]["value"], false);
}

const FULL_CONFIG: &str = r#"
store = "mongodb://me:hunter2@db,db2:2/tea?replicaSet=rs0"
amqp = ["amqp://me:hunter2@a", "amqp://b/v"]
interval = "1s"
batch = 50
defer = true
listen = 9090

[[component]]
namespace = "tea"
name = "pots"
labels = ["created", "sync"]
[[component.label]]
name = "boiled"
when = "origin != null && state.temperature >= 100 && origin.temperature < 100"
payload = "{'id': state._id, 't': state.temperature}"

[[sink]]
name = "log"
kind = "stdout"
events = ["*"]
[[sink]]
name = "hook"
kind = "http"
events = ["tea.pots.*"]
url = "http://a/hunter2"
secret = "whsec_hunter22"
headers = { x-key = "hunter2" }
username = "hunter2"
password = "hunter2"
rate_limit = { requests = 30, bytes = "2MiB", per = "1m" }
batch_size = 1
retry = "webhook"
[[sink]]
name = "warehouse"
kind = "stdout"
events = ["*"]
order = "commit"
retry = "webhook"
[[sink]]
name = "record"
kind = "stdout"
events = ["*"]
order = "audit"
start = "now"
[[sink]]
name = "replica"
kind = "amqp"
url = "amqp://me:hunter2@c"
order = "commit"
rate_limit = { requests = 5 }
after_outage = "hold"
mandatory = true
encoding = "msgpack"
exchange = "{label}.of.{name}"
headers = { tenant = "hunter2" }
filter = "label != 'sync'"
"#;

const EXPECTED_SINKS: &str = r#"
amqp | "amqp://…@a amqp://b/v" | "none" | "backlog" | "forever"
log | "standard output" | "none" | "backlog" | "backoff"
hook | "http://a" | "none" | "backlog" | "webhook"
warehouse | "standard output" | "commit" | "beginning" | "webhook"
record | "standard output" | "audit" | "now" | "forever"
replica | "amqp://…@c" | "commit" | "beginning" | "backoff"
"#;

const EXPECTED_SETTINGS: &str = r#"
store | "mongodb://…@db,db2:2/tea?replicaSet=rs0" | toa-outbox.toml line 2: store
amqp | ["amqp://…@a","amqp://b/v"] | toa-outbox.toml line 3: amqp
interval | "1s" | toa-outbox.toml line 4: interval
batch | 60 | environment: TOA_OUTBOX_BATCH
max_in_flight | 8 | command line: --max-in-flight
defer | true | toa-outbox.toml line 6: defer
listen | "127.0.0.1:9090" | toa-outbox.toml line 7: listen
retention | null | default
log_level | "info" | default
config | "toa-outbox.toml" | default
"#;

/// Runs all cases of `table` and reports every failure.
fn assert_errors(input: impl Fn(&str) -> Input, table: &str) {
    let check = |case: &str| {
        let (source, expected) = case.split_once("=> ").unwrap();
        let problem = check_case(&input(source.trim_end_matches(' ')), expected)?;
        Some(format!("{case}\n  {problem}"))
    };
    let problems: Vec<String> = table.trim().lines().filter_map(check).collect();
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

/// Returns a description of the mismatch, if any.
fn check_case(input: &Input, expected: &str) -> Option<String> {
    let dir = TempDir::new().unwrap();
    std::fs::write(dir.path().join("secret"), "mongodb://me:hunter2@/").unwrap();
    std::fs::write(dir.path().join("empty"), "\n").unwrap();
    std::fs::write(dir.path().join("quoted"), "\"sqlite:hunter2\" \r\n").unwrap();
    std::fs::write(dir.path().join("latin1"), b"sqlite:hunter2\xe9").unwrap();
    std::fs::create_dir(dir.path().join("folder")).unwrap();
    let output = run_config(dir.path(), input);
    let stderr = String::from_utf8_lossy(&output.stderr);
    let combined = stderr.to_string() + &String::from_utf8_lossy(&output.stdout);
    let missing = expected.split(" | ").find(|part| !stderr.contains(part));
    let problem = if combined.contains("hunter2") {
        "password leaked".to_owned()
    } else if combined.contains("panicked") {
        "process panicked".to_owned()
    } else if output.status.code() != Some(2) {
        format!("{}", output.status)
    } else if stderr.trim_end().lines().count() != 1 {
        "expected exactly one line on stderr".to_owned()
    } else {
        format!("{:?} not found in stderr", missing?)
    };
    Some(format!("{problem}: {combined}"))
}

pub fn run_config(dir: &Path, input: &Input) -> Output {
    if !input.file.is_empty() {
        std::fs::write(dir.join("toa-outbox.toml"), &input.file).unwrap();
    }
    let mut command = Command::new(test_support::binary());
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("TOA_")) {
        command.env_remove(name);
    }
    let vars = input.env.iter().map(|(name, value)| (name, value));
    command
        .current_dir(dir)
        .envs(vars)
        .arg("config")
        .args(&input.args)
        .output()
        .unwrap()
}

#[cfg(not(feature = "opentelemetry"))]
#[test_support::store_test(sqlite)]
async fn build_without_opentelemetry_says_that_it_exports_no_traces() {
    let fixture = test_support::Fixture::empty().await.with_sink("hook", "");
    let fixture = fixture.with("OTEL_TRACES_EXPORTER", "otlp");
    let sidecar = fixture.start();
    sidecar.wait_for_log("Cargo feature `opentelemetry`").await;
}

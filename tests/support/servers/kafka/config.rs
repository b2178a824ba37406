//! The listeners and `server.properties` of a test broker.

use std::path::Path;

use crate::Identity;

/// The user for SASL PLAIN, SCRAM-SHA-256 and SCRAM-SHA-512.
pub const USER: &str = "relay";
/// The password of [`USER`].
pub const PASSWORD: &str = "kafka-s3cret";

/// The consecutive ports of one node: those of the listeners, then the controller's.
pub(super) const PORTS: u16 = Listener::ALL.len() as u16 + 1;

/// A way to connect to a broker.
#[derive(Clone, Copy, Debug)]
pub enum Listener {
    Plaintext,
    Tls,
    /// TLS that requires a client certificate.
    MutualTls,
    /// SASL without TLS. It takes unsigned OAuth tokens, and ends a session when its token expires.
    Sasl,
    SaslTls,
}

impl Listener {
    const ALL: [Self; 5] = [
        Self::Plaintext,
        Self::Tls,
        Self::MutualTls,
        Self::Sasl,
        Self::SaslTls,
    ];

    pub(super) fn address(self, first_port: u16) -> String {
        format!("127.0.0.1:{}", first_port + self as u16)
    }

    fn name(self) -> String {
        format!("{self:?}").to_uppercase()
    }

    fn protocol(self) -> &'static str {
        match self {
            Self::Plaintext => "PLAINTEXT",
            Self::Tls | Self::MutualTls => "SSL",
            Self::Sasl => "SASL_PLAINTEXT",
            Self::SaslTls => "SASL_SSL",
        }
    }
}

/// Returns the properties of node `id`. `ports` holds the first port of every node.
pub(super) fn properties(
    id: usize,
    ports: &[u16],
    dir: &Path,
    ca: &Path,
    identity: &Identity,
) -> String {
    let controller = |id: usize| format!("127.0.0.1:{}", ports[id] + PORTS - 1);
    let voters: Vec<_> = (0..ports.len())
        .map(|id| format!("{id}@{}", controller(id)))
        .collect();

    let listeners = Listener::ALL
        .map(|listener| format!("{}://{}", listener.name(), listener.address(ports[id])));
    let protocols =
        Listener::ALL.map(|listener| format!("{}:{}", listener.name(), listener.protocol()));
    let logins = ["sasl", "sasltls"].map(login_properties);

    format!(
        "process.roles=broker,controller
        node.id={id}
        log.dirs={dir}/data
        auto.create.topics.enable=false

        controller.quorum.voters={voters}
        controller.listener.names=CONTROLLER
        inter.broker.listener.name=PLAINTEXT
        listeners={listeners},CONTROLLER://{controller}
        advertised.listeners={listeners}
        listener.security.protocol.map={protocols},CONTROLLER:PLAINTEXT

        ssl.keystore.type=PEM
        ssl.keystore.location={bundle}
        ssl.truststore.type=PEM
        ssl.truststore.location={ca}
        listener.name.mutualtls.ssl.client.auth=required
        sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256,SCRAM-SHA-512,OAUTHBEARER
        {logins}
        authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
        allow.everyone.if.no.acl.found=true
        super.users=User:ANONYMOUS

        default.replication.factor={nodes}
        min.insync.replicas={majority}
        offsets.topic.replication.factor={nodes}
        offsets.topic.num.partitions=1
        transaction.state.log.replication.factor={nodes}
        transaction.state.log.min.isr={majority}
        transaction.state.log.num.partitions=1
        group.initial.rebalance.delay.ms=0

        # A killed broker keeps its partitions, and cannot rejoin, until its session expires.
        broker.session.timeout.ms=6000
        broker.heartbeat.interval.ms=500
        num.network.threads=1
        num.io.threads=4
        log.cleaner.dedupe.buffer.size=2097152
        ",
        dir = dir.display(),
        voters = voters.join(","),
        listeners = listeners.join(","),
        controller = controller(id),
        protocols = protocols.join(","),
        bundle = identity.bundle.display(),
        ca = ca.display(),
        logins = logins.join("\n"),
        nodes = ports.len(),
        majority = ports.len() / 2 + 1,
    )
}

/// Returns the properties that enable every SASL mechanism on `listener`.
fn login_properties(listener: &str) -> String {
    let prefix = format!("listener.name.{listener}");
    let package = "org.apache.kafka.common.security";

    format!(
        "{prefix}.plain.sasl.jaas.config={package}.plain.PlainLoginModule required \
         user_{USER}=\"{PASSWORD}\";
        {prefix}.scram-sha-256.sasl.jaas.config={package}.scram.ScramLoginModule required;
        {prefix}.scram-sha-512.sasl.jaas.config={package}.scram.ScramLoginModule required;
        {prefix}.oauthbearer.sasl.jaas.config={package}.oauthbearer.OAuthBearerLoginModule \
         required unsecuredLoginStringClaim_sub=\"broker\";
        {prefix}.oauthbearer.connections.max.reauth.ms=3600000"
    )
}

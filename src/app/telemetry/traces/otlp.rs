//! Sends spans to a collector over gRPC or HTTP, following the [OTLP exporter specification].
//!
//! The OTLP library reads the endpoint, the headers, the compression and the timeout. This module
//! reads the certificates, which the library does not, and the protocol, which decides their type.
//!
//! [OTLP exporter specification]: https://opentelemetry.io/docs/specs/otel/protocol/exporter/

use std::{
    error::Error,
    fmt,
    iter::successors,
    sync::{Arc, Mutex},
    time::Duration,
};

use async_trait::async_trait;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{
    OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, Protocol, SpanExporter, WithExportConfig, WithHttpConfig,
    WithTonicConfig, tonic_types::transport as grpc,
};
use opentelemetry_sdk::{
    Resource,
    error::{OTelSdkError, OTelSdkResult},
    trace::{self, SpanData},
};
use reqwest::{Certificate, Client, Identity, redirect};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use toa_outbox_core::{
    error::BoxError,
    telemetry::log::LogThrottle,
    util::{clock::format_duration, lock::lock, text_file},
};
use tokio::{runtime::Handle, time::timeout};

use super::variable::Variable;

/// Bounds an export with its retries, and a gRPC connection attempt.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// Why the last HTTP request got no response. The OTLP exporter only says "network error".
type NetworkError = Arc<Mutex<Option<String>>>;

/// Gives the OTLP exporter a runtime on the batch processor's thread, and logs its failures.
pub(super) struct Exporter {
    inner: SpanExporter,
    runtime: Handle,
    timeout: Duration,
    network_error: NetworkError,
    log_throttle: Mutex<LogThrottle>,
}

impl Exporter {
    /// Builds the exporter that the `OTEL_*` variables describe, without connecting. Must be called
    /// in a multi-threaded runtime, which drives the exports while the SDK's own thread waits.
    pub(super) fn from_env() -> Result<Self, String> {
        let is_grpc = is_grpc();
        let endpoint = Variable::otlp("ENDPOINT");
        // The HTTP libraries log the authority of a URL at the debug level.
        if let Some(endpoint) = &endpoint
            && endpoint.value.contains('@')
        {
            return Err(endpoint.error("move the credentials to OTEL_EXPORTER_OTLP_HEADERS"));
        }

        let tls = Tls::from_env()?;
        // A plaintext export must work on a system without root certificates.
        let tls = endpoint.as_ref().is_some_and(uses_tls).then_some(tls);

        let network_error = NetworkError::default();
        let inner = if is_grpc {
            grpc_exporter(tls)
        } else {
            http_exporter(tls, network_error.clone())
        }
        .map_err(|error| describe_build_error(&*error, endpoint))?;

        let protocol = if is_grpc { "grpc" } else { "http/protobuf" };
        tracing::info!(protocol, "exporting traces");

        // The SDK's batch processor does not enforce this timeout.
        let export_timeout = Variable::get("OTEL_BSP_EXPORT_TIMEOUT").and_then(Variable::millis);
        Ok(Self {
            inner,
            runtime: Handle::current(),
            timeout: export_timeout.unwrap_or(EXPORT_TIMEOUT),
            network_error,
            log_throttle: Mutex::default(),
        })
    }
}

impl trace::SpanExporter for Exporter {
    /// Never fails, because the batch processor would log every failure.
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let export = async { timeout(self.timeout, self.inner.export(batch)).await };
        let error = match self.runtime.block_on(export) {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(OTelSdkError::InternalFailure(error))) => error,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("timed out after {}", format_duration(self.timeout)),
        };

        let error = lock(&self.network_error).take().unwrap_or(error);
        lock(&self.log_throttle).log_similar(&error, |count| {
            tracing::warn!(
                error,
                count,
                "trace export failed, dropping spans; check the collector, and the endpoint, \
                 protocol, headers and certificates in OTEL_EXPORTER_OTLP_*"
            );
        });
        Ok(())
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}

/// Omits the headers, which may contain credentials.
impl fmt::Debug for Exporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Exporter").finish_non_exhaustive()
    }
}

fn is_grpc() -> bool {
    Variable::otlp("PROTOCOL").is_some_and(|protocol| {
        if !protocol.is("grpc") && !protocol.is("http/protobuf") {
            protocol.warn("expected `grpc` or `http/protobuf`; using `http/protobuf`");
        }
        protocol.is("grpc")
    })
}

/// Only a gRPC endpoint may omit its scheme, and then uses TLS by default.
fn uses_tls(endpoint: &Variable) -> bool {
    match endpoint.value.split_once("://") {
        Some((scheme, _)) => scheme.eq_ignore_ascii_case("https"),
        None => !Variable::otlp("INSECURE").is_some_and(|flag| flag.is("true")),
    }
}

/// The contents of PEM files.
struct Tls {
    /// `None` trusts the system roots.
    ca: Option<Vec<u8>>,
    /// The client's certificate and key.
    identity: Option<(Vec<u8>, Vec<u8>)>,
}

impl Tls {
    fn from_env() -> Result<Self, String> {
        let cert = read_pem::<CertificateDer<'_>>("CLIENT_CERTIFICATE", "certificates")?;
        let key = read_pem::<PrivateKeyDer<'_>>("CLIENT_KEY", "an unencrypted private key")?;
        if cert.is_some() != key.is_some() {
            return Err("set both OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and \
                        OTEL_EXPORTER_OTLP_CLIENT_KEY, or neither"
                .into());
        }

        Ok(Self {
            ca: read_pem::<CertificateDer<'_>>("CERTIFICATE", "certificates")?,
            identity: cert.zip(key),
        })
    }
}

/// Reads the file that the exporter's `option` names. It must contain a `T`, described by `what`.
fn read_pem<T: PemObject>(option: &str, what: &str) -> Result<Option<Vec<u8>>, String> {
    let Some(path) = Variable::otlp(option) else {
        return Ok(None);
    };

    let expected = format!("expected the path of a PEM file with {what}");
    let pem = text_file::read_pem(&path.value)
        .map_err(|error| path.error(format!("{expected}: {error}")))?
        .into_bytes();
    // Omit the parser's error, which may quote a key.
    T::from_pem_slice(&pem).map_err(|_| path.error(expected))?;
    Ok(Some(pem))
}

fn grpc_exporter(tls: Option<Tls>) -> Result<SpanExporter, BoxError> {
    let mut builder = SpanExporter::builder().with_tonic();
    if let Some(tls) = tls {
        let config = grpc::ClientTlsConfig::new();
        let mut config = match tls.ca {
            Some(ca) => config.ca_certificate(grpc::Certificate::from_pem(ca)),
            None => config.with_native_roots(),
        };
        if let Some((cert, key)) = tls.identity {
            config = config.identity(grpc::Identity::from_pem(cert, key));
        }
        builder = builder.with_tls_config(config);
    }

    Ok(builder.build()?)
}

/// Builds an exporter for `http/protobuf`, whose client keeps its last failure in `network_error`.
fn http_exporter(tls: Option<Tls>, network_error: NetworkError) -> Result<SpanExporter, BoxError> {
    // reqwest is built without a TLS crypto provider, so install one for the process. An error only
    // means that one is installed already.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();

    // The library does not apply its timeout to a client that it has not built.
    let timeout = Variable::otlp("TIMEOUT")
        .and_then(Variable::millis)
        .unwrap_or(OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT);

    // A redirect would pass the headers, which may hold credentials, on to another host.
    let mut client = Client::builder().redirect(redirect::Policy::none());
    if let Some(tls) = tls {
        if let Some(ca) = tls.ca {
            client = client.tls_certs_only(Certificate::from_pem_bundle(&ca)?);
        }
        if let Some((cert, key)) = tls.identity {
            client = client.identity(Identity::from_pem(&[cert, key].join(&b'\n'))?);
        }
    } else {
        client = client.tls_certs_only([]);
    }

    let client = ReportingClient {
        client: client.timeout(timeout).build()?,
        network_error,
    };

    let builder = SpanExporter::builder()
        .with_http()
        .with_http_client(client)
        .with_protocol(Protocol::HttpBinary);
    Ok(builder.build()?)
}

#[derive(Debug)]
struct ReportingClient {
    client: Client,
    network_error: NetworkError,
}

#[async_trait]
impl HttpClient for ReportingClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let result = self.client.send_bytes(request).await;
        *lock(&self.network_error) = result.as_ref().err().map(|error| root_cause(&**error));
        result
    }
}

/// The library quotes an invalid endpoint, whose path or query may hold a token.
fn describe_build_error(error: &(dyn Error + 'static), endpoint: Option<Variable>) -> String {
    let cause = root_cause(error);
    match endpoint.filter(|endpoint| cause.contains(&endpoint.value)) {
        Some(endpoint) => endpoint.error("expected a URL such as http://collector:4318"),
        None => cause,
    }
}

/// The outer errors say little, and reqwest's contain the whole URL.
fn root_cause(error: &(dyn Error + 'static)) -> String {
    let chain = successors(Some(error), |&error| error.source());
    chain.last().unwrap_or(error).to_string()
}

//! Fetches the tokens for MONGODB-OIDC from the metadata services of Azure and Google Cloud.
//!
//! The driver can do this too, but its HTTP client would add a second provider to rustls.
//!
//! <https://github.com/mongodb/specifications/blob/master/source/auth/auth.md#built-in-oidc-environment-integrations>

use std::{env, time::Duration};

use futures::FutureExt;
use mongodb::{
    error::Error as DriverError,
    options::{
        Credential,
        oidc::{Callback, IdpServerResponse},
    },
};
use reqwest::{Client, Url};
use rustls::{ClientConfig, RootCertStore, crypto::aws_lc_rs};
use serde::Deserialize;
use toa_outbox_core::error::BoxError;

const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone)]
enum Identity {
    /// `client_id` selects one of several managed identities.
    Azure {
        client_id: Option<String>,
    },
    Gcp,
}

/// Replaces the `ENVIRONMENT` `azure` or `gcp` with a callback. The driver caches each token until
/// the server rejects it, and validates any other credential.
pub(super) fn provide_tokens(credential: &mut Credential) {
    let property = |name| credential.mechanism_properties.as_ref()?.get_str(name).ok();
    let identity = match property("ENVIRONMENT") {
        Some("azure") => Identity::Azure {
            client_id: credential.username.clone(),
        },
        Some("gcp") => Identity::Gcp,
        _ => return,
    };
    let Some(resource) = property("TOKEN_RESOURCE").map(str::to_owned) else {
        return;
    };

    credential.mechanism_properties = None;
    credential.oidc_callback = Callback::machine(move |_| {
        let identity = identity.clone();
        let resource = resource.clone();
        async move {
            let token = identity.fetch_token(&resource).await.map_err(|error| {
                DriverError::custom(format!(
                    "cannot get an OIDC token from the metadata service: {error}; check \
                     ENVIRONMENT and TOKEN_RESOURCE, and that this machine has an identity"
                ))
            })?;
            Ok(IdpServerResponse::builder().access_token(token).build())
        }
        .boxed()
    });
}

impl Identity {
    /// Requests an OIDC token for `resource` from the cloud's instance metadata service.
    ///
    /// The environment variables that override its address are those of each cloud's own SDKs.
    async fn fetch_token(&self, resource: &str) -> Result<String, BoxError> {
        #[derive(Deserialize)]
        struct AzureToken {
            access_token: String,
        }

        let variable = |name, default: &str| env::var(name).unwrap_or_else(|_| default.into());
        match self {
            Self::Azure { client_id } => {
                let origin = variable(
                    "AZURE_POD_IDENTITY_AUTHORITY_HOST",
                    "http://169.254.169.254",
                );
                let mut query = vec![("api-version", "2018-02-01"), ("resource", resource)];
                query.extend(client_id.as_deref().map(|id| ("client_id", id)));
                let url = Url::parse(&origin)?.join("/metadata/identity/oauth2/token")?;
                let body = get(url, &query, ("Metadata", "true")).await?;

                // The parser's error could quote the token.
                let token = serde_json::from_str::<AzureToken>(&body);
                Ok(token.or(Err("the reply has no access_token"))?.access_token)
            }
            Self::Gcp => {
                let host = variable("GCE_METADATA_HOST", "metadata.google.internal");
                let path = "computeMetadata/v1/instance/service-accounts/default/identity";
                let url = Url::parse(&format!("http://{host}/{path}"))?;
                get(
                    url,
                    &[("audience", resource)],
                    ("Metadata-Flavor", "Google"),
                )
                .await
            }
        }
    }
}

async fn get(
    mut url: Url,
    query: &[(&str, &str)],
    header: (&str, &str),
) -> Result<String, BoxError> {
    url.query_pairs_mut().extend_pairs(query);

    // The services speak plain HTTP, but reqwest panics without a provider for TLS.
    let tls = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let client = Client::builder()
        .tls_backend_preconfigured(tls)
        .no_proxy()
        .timeout(TIMEOUT)
        .build()?;

    let response = client.get(url).header(header.0, header.1).send().await?;
    Ok(response.error_for_status()?.text().await?)
}

//! Uses rustls as an application would. This panics if the build has two crypto providers.

fn main() {
    let _ = toa_outbox::Settings::default();
    let _ = rustls::ClientConfig::builder();
}

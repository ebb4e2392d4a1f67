//! Exports the log to an OpenTelemetry collector over HTTP, in batches, from a background thread.

use opentelemetry::KeyValue;
use opentelemetry_appender_tracing::layer::OpenTelemetryTracingBridge;
use opentelemetry_otlp::{
    LogExporter, OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, Protocol, WithExportConfig as _, WithHttpConfig as _,
};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::logs::{SdkLogger, SdkLoggerProvider};

fn client_without_trust_store() -> Option<reqwest::blocking::Client> {
    let builder = reqwest::blocking::Client::builder().timeout(OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT);
    // A blocking client must not be built inside an async runtime.
    std::thread::spawn(move || builder.tls_certs_only([]).build()).join().ok()?.ok()
}

/// Creates a layer that sends events to `collector`.
///
/// # Errors
/// Fails if `collector` is not a valid URL.
pub(super) fn layer(
    service: &'static str,
    collector: &str,
) -> Result<OpenTelemetryTracingBridge<SdkLoggerProvider, SdkLogger>, String> {
    // A provider that is already installed works too.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let builder =
        || LogExporter::builder().with_http().with_protocol(Protocol::HttpBinary).with_endpoint(collector);
    let exporter = builder().build().or_else(|error| {
        // `reqwest` refuses an empty trust store, also for plain HTTP.
        let client = collector.starts_with("http://").then(client_without_trust_store).flatten();
        builder().with_http_client(client.ok_or(error)?).build()
    });
    let exporter = exporter.map_err(|error| {
        format!("`log.collector = \"{collector}\"`: {error}; write http://HOST:4318/v1/logs, or install ca-certificates for https://")
    })?;
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let attributes =
        [KeyValue::new("host.name", host), KeyValue::new("service.version", env!("CARGO_PKG_VERSION"))];
    let resource = Resource::builder().with_service_name(service).with_attributes(attributes).build();
    let provider = SdkLoggerProvider::builder().with_batch_exporter(exporter).with_resource(resource).build();
    let layer = OpenTelemetryTracingBridge::new(&provider);
    // Dropping the provider would stop the export.
    std::mem::forget(provider);
    Ok(layer)
}

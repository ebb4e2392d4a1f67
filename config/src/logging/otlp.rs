//! Exports the log to an OpenTelemetry collector over HTTP, in batches, from a background thread.

use opentelemetry::KeyValue;
use opentelemetry_appender_tracing::layer::OpenTelemetryTracingBridge;
use opentelemetry_otlp::{LogExporter, Protocol, WithExportConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::logs::{SdkLogger, SdkLoggerProvider};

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
    let exporter =
        LogExporter::builder().with_http().with_protocol(Protocol::HttpBinary).with_endpoint(collector);
    let exporter = exporter.build().map_err(|error| {
        format!("`log.collector = \"{collector}\"`: {error}; write http://HOST:4318/v1/logs")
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

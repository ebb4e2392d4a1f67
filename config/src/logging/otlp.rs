//! Lines of the log on their way to a collector: OpenTelemetry's protocol over HTTP, in batches, from a thread of its own.

use opentelemetry::KeyValue;
use opentelemetry_appender_tracing::layer::OpenTelemetryTracingBridge;
use opentelemetry_otlp::{LogExporter, Protocol, WithExportConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::logs::{SdkLogger, SdkLoggerProvider};

/// Makes a layer that sends what it hears to `collector`.
///
/// # Errors
/// Where that is no URL.
pub(super) fn layer(
    service: &'static str,
    collector: &str,
) -> Result<OpenTelemetryTracingBridge<SdkLoggerProvider, SdkLogger>, String> {
    // Somebody else in this process may have chosen one already, which does as well.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let exporter =
        LogExporter::builder().with_http().with_protocol(Protocol::HttpBinary).with_endpoint(collector);
    let exporter = exporter.build().map_err(|error| {
        format!("`log.collector = \"{collector}\"`: {error}; write http://HOST:4318/v1/logs")
    })?;
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let who = [KeyValue::new("host.name", host), KeyValue::new("service.version", env!("CARGO_PKG_VERSION"))];
    let resource = Resource::builder().with_service_name(service).with_attributes(who).build();
    let provider = SdkLoggerProvider::builder().with_batch_exporter(exporter).with_resource(resource).build();
    let layer = OpenTelemetryTracingBridge::new(&provider);
    // It lives as long as the process: when it is dropped, nothing is sent any more.
    std::mem::forget(provider);
    Ok(layer)
}

//! The settings that are in effect on a node, for its log and its console.

use std::path::Path;

use super::{NodeBuilder, Roles, descriptors};

/// Logs what a node starts with.
pub(super) fn log_start(builder: &NodeBuilder, directory: &Path, address: &str, roles: Roles) {
    let roles = match roles {
        Roles { placement: true, store: true } => "placement,store",
        Roles { placement: true, store: false } => "placement",
        Roles { placement: false, .. } => "store",
    };
    let labels: Vec<_> =
        builder.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    tracing::info!(
        version = %env!("CARGO_PKG_VERSION"),
        data_dir = %std::path::absolute(directory).as_deref().unwrap_or(directory).display(),
        listen = %builder.listen,
        advertise = %address,
        join = %builder.join.join(","),
        %roles,
        labels = (!labels.is_empty()).then(|| tracing::field::display(labels.join(","))),
        "starting a node"
    );
    let settings = effective_settings(builder);
    let settings = settings.iter().map(|(name, value)| format!("{name}={value}"));
    let security = builder.effective_security(directory).into_iter();
    let settings: Vec<_> =
        settings.chain(security.map(|(name, value)| format!("{name}={value}"))).collect();
    tracing::info!("effective settings: {}", settings.join(" "));
}

/// Every setting of the node, with the value in effect.
pub(super) fn effective_settings(builder: &NodeBuilder) -> Vec<(&'static str, u64)> {
    let mut settings = builder.config.effective();
    settings
        .push(("max-descriptors", builder.max_descriptors.unwrap_or_else(descriptors::current)));
    settings.push(("pessimistic-locks-in-memory", builder.has_volatile_locks.into()));
    settings
}

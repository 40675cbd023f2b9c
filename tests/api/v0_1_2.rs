//! What version 0.1.2 added to stores, key functions and metrics.

use crate::*;

implements!(custom::ServerMonitor: Debug + Send + Sync + Unpin);

fn server_monitor<S: custom::LockStore>(store: &S) -> Option<custom::ServerMonitor> {
    store.server_monitor()
}

implements!(HeldLocks: FromIterator<HeldLock>);

#[cfg(feature = "prometheus")]
const _: fn() -> Result<prometheus::MetricsService, ConfigError> = prometheus::install_all;
#[cfg(feature = "prometheus")]
const _: fn(PrometheusBuilder) -> Result<prometheus::MetricsService, ConfigError> =
    prometheus::install_all_with;

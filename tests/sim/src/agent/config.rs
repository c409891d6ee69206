//! The port of the server's settings. The model has one setting that the server can reject, and no TLS.

use std::sync::Arc;

use async_trait::async_trait;
use dcs_core::Deadline;
use ha_engine::decide::observation::Upstream;
use ha_engine::ports::postgres::PostgresConfig;
use ha_engine::ports::{Diagnosis, Preflight, Rejection, TlsFiles};
use ha_engine::settings::EffectiveSettings;

use super::local::LocalServer;
use crate::event::Event;

fn rejections(is_rejected: bool) -> Vec<Rejection> {
    let rejection =
        || Rejection { setting: "shared_preload_libraries".to_owned(), error: "a library is missing".to_owned(), is_fatal: true };
    Vec::from_iter(is_rejected.then(rejection))
}

#[async_trait]
impl PostgresConfig for LocalServer {
    async fn apply_settings(&self, _: Arc<EffectiveSettings>, _: bool) -> bool {
        if self.inspect(|server, _| server.has_withheld_setting && !server.faults.rejects_setting) {
            self.change(|server, _, _| server.has_withheld_setting = false);
            self.world.lock().record(Event::SettingAccepted(self.me));
        }
        true
    }

    fn rejected_settings(&self) -> Vec<Rejection> {
        rejections(self.inspect(|server, _| server.has_withheld_setting))
    }

    async fn preflight(&self, _: Deadline) -> Preflight {
        let mut preflight = Preflight::default();
        preflight.rejected = rejections(self.inspect(|server, _| server.faults.rejects_setting));
        preflight
    }

    async fn preview_settings(&self, _: Arc<EffectiveSettings>, deadline: Deadline) -> Preflight {
        self.preflight(deadline).await
    }

    /// No rule of the engine depends on a diagnosis. Only `quoratectl check` shows it.
    async fn diagnose(&self, _: &[Upstream], _: Deadline) -> Diagnosis {
        Diagnosis::default()
    }

    async fn tls_files(&self, _: Deadline) -> Option<TlsFiles> {
        self.process(|process, _, _| process.accepts_queries().then(TlsFiles::default))?
    }
}

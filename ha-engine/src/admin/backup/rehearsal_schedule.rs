//! Starts the rehearsals of `quorate.backup_rehearsal_schedule`.

use anyhow::Result;
use jiff::Timestamp;

use crate::admin::{Loaded, Operator, Refusal};
use crate::settings::BackupPolicy;
use crate::types::backup::Rehearsal;
use crate::types::operation::request::Request;

impl Operator {
    /// Starts a rehearsal if one is due. The primary calls this while no backup is due. One rehearsal covers all missed due times.
    pub(super) async fn start_due_rehearsal(&self, policy: &BackupPolicy, now: Timestamp) -> Result<()> {
        let backups = self.engine.gate.borrow().record.backups.clone();
        let since = backups.rehearsals_since_ms.and_then(|ms| Timestamp::from_millisecond(ms).ok());
        let Some(schedule) = &policy.rehearsal_schedule else {
            return if since.is_some() { self.count_rehearsals_from(None, None).await } else { Ok(()) };
        };
        // A time in the future comes from a wrong clock, so restart the schedule from the current time.
        let Some(since) = since.filter(|since| *since <= now) else { return self.count_rehearsals_from(Some(now), None).await };
        let is_due = schedule.next_after(since).is_some_and(|due| due <= now);
        if !is_due || backups.last_success.is_none() || self.active().is_some() || self.config().pause {
            return Ok(());
        }
        let refusal = match self.start(Request::rehearse()).await {
            Ok(_) => None,
            Err(Refusal::Invalid(reason)) => Some(format!("it could not start: {reason}")),
            Err(other) => return Err(other.into()),
        };
        self.report_backup(format!("the scheduled rehearsal: {}", refusal.as_deref().unwrap_or("started")), refusal.is_some());
        self.count_rehearsals_from(Some(now), refusal).await
    }

    async fn count_rehearsals_from(&self, time: Option<Timestamp>, refusal: Option<String>) -> Result<()> {
        let ms = time.map(Timestamp::as_millisecond);
        let note = |Loaded { record, .. }: &mut Loaded| {
            record.backups.rehearsals_since_ms = ms;
            if let Some((ended_ms, error)) = ms.zip(refusal.clone()) {
                record.backups.rehearsal = Some(Rehearsal { ended_ms, error: Some(error) });
            }
            Ok(())
        };
        self.publish_backups(self.write(&self.stop.token(), note).await?.record.backups);
        Ok(())
    }
}

//! Removes a token from all places of a semaphore with one script. A cleanup needs this if it does
//! not know which place a request was granted or offered.

use futures_util::future::join_all;

use super::RedisStore;
use crate::key::LockKey;
use crate::store::redis::cleanup::clean_up;
use crate::store::redis::commands::{self, token};
use crate::store::redis::connection::link::Reply;
use crate::store::redis::protocol::classify::is_split;
use crate::store::{Owned, Release, StoreError, Unanswered};

impl RedisStore {
    pub(super) async fn release_places(&self, owned: Owned<'_>) -> Result<Release, StoreError> {
        let places = owned.key.places();
        match self.release_together(owned, &places).await {
            Ok(reply) => self.outcome_of_release(owned, None, &reply),
            // The slot is migrating, and Redis refuses a script whose keys are on two nodes.
            Err(error) if is_split(&error) => self.release_separately(owned, &places).await,
            Err(error) => Err(error),
        }
    }

    async fn release_together(&self, owned: Owned<'_>, places: &[LockKey]) -> Result<Reply, StoreError> {
        let mut was_sent = false;
        if self.queue.pass_on(owned).is_some() {
            let args = [token(owned.token)];
            let request = commands::release_places_queued(places, &args);
            let result = self.router.run(owned.key, owned.timeout, &request).await;
            match self.queue.unless_refused(owned.key, result) {
                Ok(reply) => return reply,
                Err(refused) => was_sent = refused.was_sent,
            }
        }
        let request = commands::release_places(owned.token, places);
        Reply::after(was_sent, self.run_plain(owned.key, owned.timeout, &request).await)
    }

    async fn release_separately(&self, owned: Owned<'_>, places: &[LockKey]) -> Result<Release, StoreError> {
        let release = |key| self.release_or_hand_over(Owned { key, is_any_place: false, ..owned }, None);
        let releases: Vec<_> =
            join_all(places.iter().map(release)).await.into_iter().collect::<Result<_, _>>()?;
        Ok(releases.into_iter().find(|release| release.has_ended_lock()).unwrap_or(Release::Missing))
    }

    pub(super) async fn clean_up_places(
        &self,
        owned: Owned<'_>,
        unanswered: &Unanswered,
    ) -> Result<Release, StoreError> {
        let places = owned.key.places();
        let args = [token(owned.token)];
        let request = match self.queue.pass_on(owned) {
            Some(_) => commands::release_places_queued(&places, &args),
            None => commands::release_places(owned.token, &places),
        };
        clean_up(&request, owned.timeout, unanswered, self.release_places(owned)).await
    }
}

//! Records the further computers under which an import lists stored keys.

use holdfast_auth::Permit;
use holdfast_state::query::{self, ImportDifference, ImportField, ListingEffect};
use holdfast_state::{CommandBody, ImportedHolder};

use super::ResolvedDifference;
use super::amend::{ImportMode, MAX_ENTRY_AMENDMENTS, Resolution};
use crate::{EscrowService, ServiceError};

impl EscrowService {
    /// Stores the listings that add something, and returns a difference for each new holder. Each is
    /// given with the position of its key in the call.
    pub(super) async fn add_holders(
        &self,
        permit: &Permit,
        holders: Vec<(usize, ImportedHolder)>,
        mode: ImportMode,
    ) -> Result<Vec<ResolvedDifference>, ServiceError> {
        if holders.is_empty() {
            return Ok(Vec::new());
        }

        let now = self.context.state_meta()?.time;
        let mut listings = self
            .context
            .scan(move |view| {
                let mut listings = Vec::new();
                for (index, holder) in holders {
                    if let Some(effect) = query::listing_effect(view, &holder, now)? {
                        listings.push((index, holder, effect));
                    }
                }
                Ok(listings)
            })
            .await?;

        if mode != ImportMode::DryRun {
            for part in listings.chunks(MAX_ENTRY_AMENDMENTS) {
                let holders = part.iter().map(|(_, holder, _)| holder.clone()).collect();
                self.propose_amendments(permit, CommandBody::ImportHolders { holders }).await?;
            }
        }

        listings.retain(|(_, _, effect)| *effect == ListingEffect::NewHolder);
        let differences = listings.into_iter().map(|(index, holder, _)| ResolvedDifference {
            index,
            difference: ImportDifference {
                field: ImportField::Holder,
                is_fillable: true,
                stored: String::new(),
                imported: holder.host_name.to_string(),
            },
            resolution: Resolution::Filled,
        });
        Ok(differences.collect())
    }
}

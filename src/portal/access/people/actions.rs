//! The actions on people. A form takes a name, and turns it into a choice unless it selects one.

use std::collections::BTreeMap;

use holdfast_auth::Operation;
use holdfast_client::views::role;
use holdfast_core::domain::{Actor, FieldError, Grantee};
use holdfast_proto::v1;

use super::names::{Candidate, at_field, is_identity};
use crate::layout::cell::sentence;
use crate::layout::form::Form;
use crate::perform::{Call, Outcome};
use crate::response::Failure;

fn is_ambiguous(candidates: &[Candidate]) -> bool {
    candidates.len() > 1 || candidates.iter().any(|candidate| candidate.is_uncertain)
}

impl Call<'_> {
    pub(crate) async fn grant_role(&self) -> Result<bool, Failure> {
        let matches = self.matches("grantee", true).await?;
        let grantee = self.only_match("grantee", matches)?.identity;
        let role = self.role()?;
        let request_id = self.request_id.clone();
        let groups = self.form.list("groups");

        let request = v1::GrantRoleRequest { request_id, grantee, role, groups };
        let response = self.portal.call(self.person, request).await;
        Ok(response.map_err(|status| at_field("grantee", status.into()))?.changed)
    }

    pub(crate) async fn revoke_role(&self) -> Result<Outcome, Failure> {
        let grantee = self.chosen("grantee").await?.identity;
        let role = self.role()?;

        let request = v1::RevokeRoleRequest { request_id: self.request_id.clone(), grantee, role };
        let response = self.portal.call(self.person, request).await;
        let response = response.map_err(|status| at_field("grantee", status.into()))?;

        if !response.changed && response.replaced_changes.is_empty() {
            let problem = "is not granted under this name; a role that comes from a group ends \
                           when the person leaves the group or is denied";
            return Err(FieldError::new("role", problem).into());
        }

        Ok(if response.replaced_changes.is_empty() { true.into() } else { Outcome::Replaced })
    }

    pub(crate) async fn link_credentials(&self) -> Result<bool, Failure> {
        let holder = self.chosen("person").await?;
        let credentials = match (self.form.get("relation"), self.form.get("other")) {
            ("alone", "") => vec![holder.identity],
            ("alone", _) => {
                let problem = "must be empty if the holder has no other login or certificate";
                return Err(FieldError::new("other", problem).into());
            }
            _ => [holder.person, self.chosen("other").await?.person].concat(),
        };

        let request =
            v1::LinkCredentialsRequest { request_id: self.request_id.clone(), credentials };
        Ok(self.portal.call(self.person, request).await?.changed)
    }

    pub(crate) async fn deny_certificate(&self) -> Result<bool, Failure> {
        let subject = self.chosen("subject").await?.identity;
        let reason = self.form.text("reason");
        let request =
            v1::DenyCertificateRequest { request_id: self.request_id.clone(), subject, reason };
        Ok(self.portal.call(self.person, request).await?.changed)
    }

    pub(crate) async fn allow_certificate(&self) -> Result<bool, Failure> {
        let subject = self.chosen("subject").await?.identity;
        let request = v1::AllowCertificateRequest { request_id: self.request_id.clone(), subject };
        Ok(self.portal.call(self.person, request).await?.changed)
    }

    /// Replaces each identity and each ambiguous name in the form of an action with a choice. The
    /// labels come from the servers, so that a link cannot present one person as another.
    pub(crate) async fn offer_people(
        &self,
        operation: Operation,
        form: &mut Form,
    ) -> Result<(), Failure> {
        let fields: &[_] = match operation {
            Operation::GrantRole | Operation::RevokeRole => &["grantee"],
            Operation::DenyCertificate | Operation::AllowCertificate => &["subject"],
            Operation::LinkCredentials => &["person", "other"],
            _ => &[],
        };

        for field in fields {
            let candidates = match self.matches(field, operation == Operation::GrantRole).await {
                // The field keeps its text, and the submission reports what is wrong with it.
                Err(failure) if failure.invalid_field().is_some() => continue,
                candidates => candidates?,
            };

            let mut options = Vec::new();
            if is_ambiguous(&candidates) {
                options.push((String::new(), "Choose one".to_owned()));
            } else if !is_identity(self.form.get(field)) {
                continue;
            } else if let (Operation::RevokeRole, Some(only)) = (operation, candidates.first()) {
                let roles = self.own_grants(only).await?.into_iter().map(|grant| role(grant.role));
                let roles: BTreeMap<_, _> =
                    roles.map(|name| (name.to_owned(), sentence(name))).collect();
                form.restrict("role", roles.into_iter().collect());
            }

            options.extend(
                candidates.into_iter().map(|candidate| (candidate.identity, candidate.label)),
            );
            form.restrict(field, options);
            form.remove("kind");
        }
        Ok(())
    }

    async fn matches(
        &self,
        field: &'static str,
        is_for_grant: bool,
    ) -> Result<Vec<Candidate>, Failure> {
        let kind = self.form.get(if field == "other" { "relation" } else { "kind" });
        let mut value = self.form.text(field);

        // A person's certificate and login often have the same name.
        let certificate = value.parse().map(|name| Actor::Operator(name).to_string());
        if field == "other" && certificate.is_ok_and(|identity| identity == self.form.get("person"))
        {
            value.insert_str(0, Grantee::LOGIN_PREFIX);
        }

        self.portal.candidates(self.person, field, &value, kind, is_for_grant).await
    }

    /// Returns the one match of a field.
    async fn chosen(&self, field: &'static str) -> Result<Candidate, Failure> {
        self.only_match(field, self.matches(field, false).await?)
    }

    fn only_match(
        &self,
        field: &'static str,
        candidates: Vec<Candidate>,
    ) -> Result<Candidate, Failure> {
        if is_ambiguous(&candidates) {
            let problem = "can be shared or chosen freely, so check the ID and choose one";
            return Err(FieldError::new(field, problem).into());
        }

        let problem = match self.form.get("kind") {
            "device" => "no device has this computer name or serial number",
            _ => "is not known. Let the person log in once, even without a role",
        };
        let chosen = candidates.into_iter().next();
        Ok(chosen.ok_or_else(|| FieldError::new(field, problem))?)
    }

    /// Returns the grants of a group, or those that a person has apart from any group.
    async fn own_grants(&self, chosen: &Candidate) -> Result<Vec<v1::Grant>, Failure> {
        let grantees: Vec<Grantee> =
            chosen.person.iter().filter_map(|identity| identity.parse().ok()).collect();
        let mut grants = self.portal.grants(self.person).await?;
        grants
            .retain(|grant| grant.grantee.parse().is_ok_and(|grantee| grantees.contains(&grantee)));
        Ok(grants)
    }

    fn role(&self) -> Result<i32, FieldError> {
        self.form.named("role", "ROLE", v1::Role::from_str_name)
    }
}

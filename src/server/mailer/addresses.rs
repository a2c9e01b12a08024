//! The mail addresses of people.
//!
//! Administrators have the entered addresses, and other people have their address in Active
//! Directory. The templates in the settings are the fallback of both. An address is only for
//! delivery, and never identifies anybody.

use std::collections::BTreeMap;
use std::sync::Arc;

use holdfast_auth::directory::{Directory, PrincipalKind, PrincipalName};
use holdfast_core::domain::{Actor, LoginClaims, Role, Settings, User, UserDomains};
use holdfast_core::settings::ConfigError;
use holdfast_service::{Context, ServiceError};
use holdfast_state::query;
use lettre::Address;
use lettre::message::Mailbox;
use tokio::sync::watch;

use super::MAX_ACCOUNT_BYTES;
use crate::config::mail::{NAME_PLACEHOLDER, administrator_addresses};

/// The client of Active Directory that a server has at any time, if it has one.
pub(crate) type CurrentDirectory = watch::Receiver<Option<Arc<Directory>>>;

/// The sources of mail addresses.
pub(crate) struct AddressBook {
    /// The address template for each account domain, keyed by the domain in lower case.
    templates: BTreeMap<String, String>,
    /// The addresses in `mail.administrators`.
    pub(super) entered: Vec<Mailbox>,
    pub(super) directory: Option<CurrentDirectory>,
}

impl AddressBook {
    /// Creates an address book that does not ask the directory.
    pub(super) fn new(templates: &BTreeMap<String, String>, entered: &[Address]) -> Self {
        let templates =
            templates.iter().map(|(domain, rule)| (domain.to_ascii_lowercase(), rule.clone()));
        let entered = entered.iter().cloned().map(Mailbox::from).collect();
        Self { templates: templates.collect(), entered, directory: None }
    }

    /// Creates the address book of these settings.
    pub(crate) fn read(
        settings: &Settings,
        directory: Option<CurrentDirectory>,
    ) -> Result<Self, ConfigError> {
        let entered = administrator_addresses(settings)?;
        Ok(Self { directory, ..Self::new(&settings.table("mail.addresses"), &entered) })
    }

    /// Returns the distinct addresses of the administrators' mail, which the test mail uses too.
    /// They need neither a quorum nor the directory, because the mail may be about those.
    pub(crate) async fn of_administrators(
        &self,
        context: &Context,
    ) -> Result<Vec<Mailbox>, ServiceError> {
        let mut addresses = self.entered.clone();
        if addresses.is_empty() {
            for administrator in context.administrators().await? {
                addresses.extend(self.by_template(context, &administrator)?);
            }
        }

        addresses.sort_by_cached_key(|address| address.to_string().to_lowercase());
        addresses.dedup_by_key(|address| address.to_string().to_lowercase());
        Ok(addresses)
    }

    /// Returns the addresses at which each person gets the mail that their role causes.
    pub(crate) async fn of_staff(
        &self,
        context: &Context,
        people: &[Actor],
    ) -> Result<Vec<Vec<Mailbox>>, ServiceError> {
        let mut others = Vec::new();
        for person in people {
            if !is_administrator(context, person)? {
                others.push(person.clone());
            }
        }

        let personal = self.of_people(context, &others).await?;
        let personal: BTreeMap<_, _> = others.iter().zip(personal).collect();

        let mut addresses = Vec::new();
        for person in people {
            addresses.push(match personal.get(person) {
                Some(address) => Vec::from_iter(address.clone()),
                None if self.entered.is_empty() => {
                    Vec::from_iter(self.by_template(context, person)?)
                }
                None => self.entered.clone(),
            });
        }

        Ok(addresses)
    }

    /// Returns each person's own address, whatever their role.
    pub(super) async fn of_people(
        &self,
        context: &Context,
        people: &[Actor],
    ) -> Result<Vec<Option<Mailbox>>, ServiceError> {
        let mut sids = BTreeMap::new();
        for person in people {
            for credential in query::credentials_of(context.consensus().state_store(), person)? {
                if let Actor::Oidc(login) = credential
                    && login.issuer().is_none()
                {
                    sids.insert(person, login);
                }
            }
        }

        let names: Vec<_> = sids.values().map(|sid| PrincipalName::Typed(sid.subject())).collect();
        let listed = self.in_directory(&names).await;
        let listed: BTreeMap<_, _> = sids.keys().copied().zip(listed).collect();

        let mut addresses = Vec::new();
        for person in people {
            addresses.push(match listed.get(person).cloned().flatten() {
                None => self.by_template(context, person)?,
                address => address,
            });
        }

        Ok(addresses)
    }

    /// Returns the addresses of those users of devices who have one.
    pub(super) async fn of_users(&self, users: &[User], domains: &UserDomains) -> Vec<Mailbox> {
        let names: Vec<_> =
            users.iter().map(|user| PrincipalName::Reported(user, domains)).collect();
        let listed = self.in_directory(&names).await;

        let addresses = users.iter().zip(listed);
        addresses
            .filter_map(|(user, listed_address)| {
                listed_address.or_else(|| self.address(user, domains))
            })
            .collect()
    }

    /// Returns the `mail` attribute of each name. No address is known while the directory is down.
    async fn in_directory(&self, names: &[PrincipalName<'_>]) -> Vec<Option<Mailbox>> {
        let unknown = vec![None; names.len()];
        let directory = self.directory.as_ref().and_then(|current| current.borrow().clone());
        let Some(directory) = directory.filter(|_| !names.is_empty()) else { return unknown };

        let principals = match directory.look_up(PrincipalKind::Person, names).await {
            Ok(principals) => principals,
            Err(error) => {
                tracing::warn!(
                    %error,
                    event = "mail.directory_unavailable",
                    "failed to read mail addresses from Active Directory; the templates are used"
                );
                return unknown;
            }
        };

        let values = principals.into_iter().map(|principal| principal?.mail);
        values.map(|value| Some(value?.trim().parse::<Address>().ok()?.into())).collect()
    }

    /// Returns the address template of the user's domain under any of its names. A name that
    /// matches several templates may belong to several people, and has none.
    fn template(&self, user: &User, domains: &UserDomains) -> Option<&String> {
        self.templates.get(&user.domain().to_ascii_lowercase()).or_else(|| {
            let mut matching = self.templates.iter().filter(|(domain, _)| {
                let named = User::new(domain.as_str(), user.name());
                named.is_ok_and(|named| domains.is_same_person(&named, user))
            });
            let (_, first) = matching.next()?;
            matching.all(|(_, other)| other == first).then_some(first)
        })
    }

    /// Returns a user's address by template. Returns `None` if their domain has none, or their name
    /// cannot be part of an address.
    pub(super) fn address(&self, user: &User, domains: &UserDomains) -> Option<Mailbox> {
        let rule = self.template(user, domains)?;

        // The device chooses the name. Quotes, brackets and `+` would let it put text into the
        // header, and with `%` or `!` mail servers route to another domain.
        let is_plain =
            |c: char| c.is_alphanumeric() || ".-_'&$".contains(c) || c == '@' && !rule.contains(c);
        let name = user.name();
        let is_usable = name.len() <= MAX_ACCOUNT_BYTES && name.chars().all(is_plain);
        let address = rule.replace(NAME_PLACEHOLDER, name).parse().ok().filter(|_| is_usable);

        if address.is_none() {
            tracing::warn!(
                domain = user.domain(),
                name,
                event = "mail.invalid_account_name",
                "an account name yields no valid mail address: this user is not notified of a \
                 disclosure"
            );
        }

        address
    }

    /// Returns a person's address by template: that of an account of their login,
    /// or of a certificate named `name@domain`. A certificate with a bare name, such as `admin`,
    /// has none, because the mailbox of that name may be another person's.
    fn by_template(
        &self,
        context: &Context,
        actor: &Actor,
    ) -> Result<Option<Mailbox>, ServiceError> {
        let store = context.consensus().state_store();
        let mut names = Vec::<User>::new();
        for credential in query::credentials_of(store, actor)?.iter().rev() {
            if let Actor::Operator(name) = credential {
                let user = name.as_str().parse::<User>().ok();
                names.extend(user.filter(|user| !user.domain().is_empty()));
            } else if let Some(login) = query::known_login(store, credential)? {
                names.extend(login.accounts);
                names.extend(login.account_name.as_str().parse::<User>().ok());
            }
        }

        let domains = context.mail_domains()?;
        let by_mail_domain = |user: &User| {
            let domain_rule = format!("{NAME_PLACEHOLDER}@{}", user.domain());
            let (domain, _) =
                self.templates.iter().find(|(_, rule)| rule.eq_ignore_ascii_case(&domain_rule))?;
            self.address(&User::new(domain.as_str(), user.name()).ok()?, &domains)
        };

        Ok(names
            .iter()
            .find_map(|user| self.address(user, &domains).or_else(|| by_mail_domain(user))))
    }
}

/// Returns whether a credential has the administrator role, even if it is denied. A login has the
/// groups with which it was last used.
pub(super) fn is_administrator(context: &Context, actor: &Actor) -> Result<bool, ServiceError> {
    let store = context.consensus().state_store();
    let groups = query::known_login(store, actor)?.unwrap_or_default().groups;
    let claims = LoginClaims { groups, ..LoginClaims::default() };
    Ok(query::granted(store, actor, &claims)?.roles().contains(&Role::Administrator))
}

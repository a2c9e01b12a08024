//! The checklist on the home page, which shows administrators what a new cluster still lacks. A
//! step is done on evidence that it works, and never because it is configured.

use askama::Template;
use holdfast_auth::Operation;
use holdfast_proto::v1;

use crate::Portal;
use crate::access::person::PortalUser;
use crate::client_address::ViaProxy;
use crate::layout::cell::{Cell, Tone};
use crate::layout::frame::Frame;
use crate::response::Failure;

/// The texts of a step.
struct StepText {
    title: &'static str,
    /// The page on which the step is done.
    href: &'static str,
    /// What to do first.
    task: &'static str,
    /// The evidence that is missing once the step is configured.
    evidence: &'static str,
}

const CERTIFICATE: StepText = StepText {
    title: "Install the portal's certificate",
    href: "/settings/portal",
    task: "Give the portal its address, and a certificate that your browsers trust. At a new \
           address, you need a new login link.",
    evidence: "Not every server presents a valid certificate yet.",
};
const AUDITOR: StepText = StepText {
    title: "Add an auditor",
    href: "/actions/grant?kind=group&role=auditor",
    task: "Only an auditor can read the audit log.",
    evidence: "The role is granted, and no auditor has logged in yet.",
};
const LOGIN: StepText = StepText {
    title: "Set up the login",
    href: "/settings/login",
    task: "Connect an OpenID Connect provider or Active Directory. Its test shows your roles.",
    evidence: "No person with a role has logged in with it yet. Choose this step to log in.",
};
const MAIL: StepText = StepText {
    title: "Set up mail",
    href: "/settings/mail",
    task: "Mail tells users about disclosures, and administrators about faults.",
    evidence: "No test mail was sent with these settings yet. Enter a recipient, and test them.",
};
const BACKUPS: StepText = StepText {
    title: "Schedule backups",
    href: "/settings/backups",
    task: "Without a backup, the loss of the servers is the loss of every key.",
    evidence: "No backup has been stored yet.",
};
const DEVICE: StepText = StepText {
    title: "Enrol the first device",
    href: "/enrolment",
    task: "Create a set-up file, and install the agent with it.",
    evidence: "A device reports, and no recovery key is stored yet.",
};
const REHEARSAL: StepText = StepText {
    title: "Rehearse a restore",
    href: "/settings/backups",
    task: "This needs a backup with your keys, and the root key in a terminal. Follow “Rehearse a \
           restore” in the manual.",
    evidence: "",
};

/// A line of the checklist.
struct Step {
    title: &'static str,
    href: &'static str,
    /// What is missing.
    hint: &'static str,
    status: Cell,
}

impl Step {
    /// Returns the line of a step, or `None` if the step is done.
    fn new(text: &StepText, step: v1::SetupStep) -> Option<Self> {
        let (hint, status) = match step.configured {
            true => (text.evidence, Cell::badge("Started", Tone::Warning)),
            false => (text.task, Cell::badge("To do", Tone::Neutral)),
        };
        (!step.done).then_some(Self { title: text.title, href: text.href, hint, status })
    }
}

/// The unfinished steps of the set-up.
#[derive(Template)]
#[template(path = "checklist.html")]
pub(crate) struct Checklist {
    steps: Vec<Step>,
    /// The number of all steps.
    total: usize,
    has_two_administrators: bool,
    /// The CSRF token of the form that dismisses the checklist.
    token: String,
}

/// Returns whether each server that responds presents an unexpired certificate other than its own.
fn presents_certificate(status: &v1::GetStatusResponse, now_ms: u64) -> bool {
    let portals =
        status.certificates.iter().filter(|one| one.kind() == v1::CertificateKind::Portal);
    let servers = status.members.iter().filter(|member| member.reachable).count();
    portals.filter(|one| one.not_after_ms > now_ms).count() >= servers.max(1)
}

impl Portal {
    /// Returns the checklist, or `None` if it is complete or dismissed, or for other roles.
    pub(crate) async fn checklist(
        &self,
        person: &PortalUser,
        frame: &Frame,
        status: &v1::GetStatusResponse,
        ViaProxy(via_proxy): ViaProxy,
        has_device: bool,
    ) -> Result<Option<Checklist>, Failure> {
        if !frame.may(Operation::SetSettings) {
            return Ok(None);
        }
        let progress = self.call(person, v1::GetSetupProgressRequest {}).await?;
        let has_stored_key = progress.has_stored_key;
        // Behind a reverse proxy, browsers receive the certificate of the proxy.
        let done = via_proxy || presents_certificate(status, frame.now_ms);
        let step = |configured, done| Some(v1::SetupStep { configured, done });
        let login = match progress.login.is_some_and(|login| login.configured) {
            true => StepText { href: "/login?again=true", ..LOGIN },
            false => LOGIN,
        };
        let steps = [
            (CERTIFICATE, progress.certificate.map(|own| v1::SetupStep { done, ..own })),
            (login, progress.login),
            (AUDITOR, progress.auditor),
            (MAIL, progress.mail),
            (BACKUPS, progress.backups),
            (DEVICE, step(has_device, has_device && has_stored_key)),
            (REHEARSAL, step(false, progress.rehearsed)),
        ]
        .map(|(text, step)| Step::new(&text, step.unwrap_or_default()));
        let checklist = Checklist {
            total: steps.len(),
            steps: steps.into_iter().flatten().collect(),
            has_two_administrators: progress.has_two_administrators,
            token: person.csrf_token.clone(),
        };
        Ok((!progress.dismissed && !checklist.steps.is_empty()).then_some(checklist))
    }
}

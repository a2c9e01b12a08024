//! The checklist on the home page, which shows administrators what a new cluster still lacks. A
//! step counts as done only when there is evidence that it works. Configuring it is not enough.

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
const HELP_DESK: StepText = StepText {
    title: "Add the help desk",
    href: "/actions/grant?kind=group&role=help-desk",
    task: "The help desk finds keys for callers. An administrator cannot read any key.",
    evidence: "The role is granted, and no member of the help desk has logged in yet.",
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
    evidence: "No test mail was sent with these settings yet. Send one to the administrators.",
};
const BACKUPS: StepText = StepText {
    title: "Schedule backups",
    href: "/settings/backups",
    task: "Without a backup, the loss of the servers is the loss of every key.",
    evidence: "No backup has been stored yet.",
};
const IMPORT: StepText = StepText {
    title: "Import your keys",
    href: "/devices?status=unmanaged",
    task: "Bring in the keys from Active Directory, Entra ID, MBAM or files. This needs a \
           terminal. Follow “Import keys continuously” in the manual, or “Migrate from MBAM” \
           in the manual.",
    evidence: "A sync service reports, and no imported key is stored yet.",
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
    /// Whether the installation is complete without this step.
    is_optional: bool,
}

impl Step {
    /// Returns the line of a step, or `None` if the step is done.
    fn new(text: &StepText, step: v1::SetupStep) -> Option<Self> {
        if step.done {
            return None;
        }

        let (hint, status) = if step.configured {
            (text.evidence, Cell::badge("Started", Tone::Warning))
        } else {
            (text.task, Cell::badge("To do", Tone::Neutral))
        };
        Some(Self { title: text.title, href: text.href, hint, status, is_optional: false })
    }

    /// Marks the step as optional if `is_optional` is true.
    fn optional_if(self, is_optional: bool) -> Self {
        let status = if is_optional { Cell::badge("Optional", Tone::Neutral) } else { self.status };
        Self { status, is_optional, ..self }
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

/// Returns true if every reachable server presents an unexpired certificate that was installed for
/// the portal, instead of the server's own.
fn presents_certificate(status: &v1::GetStatusResponse, now_ms: u64) -> bool {
    let portals = status
        .certificates
        .iter()
        .filter(|certificate| certificate.kind() == v1::CertificateKind::Portal)
        .filter(|certificate| certificate.not_after_ms > now_ms)
        .count();
    let servers = status.members.iter().filter(|member| member.reachable).count();
    portals >= servers.max(1)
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
        // Behind a reverse proxy, the certificate step is done, because browsers receive the
        // certificate of the proxy.
        let done = via_proxy || presents_certificate(status, frame.now_ms);

        let login = if progress.login.is_some_and(|login| login.configured) {
            StepText { href: "/login?again=true", ..LOGIN }
        } else {
            LOGIN
        };
        let step_from_progress = |text: &StepText, step: Option<v1::SetupStep>| {
            Step::new(text, step.unwrap_or_default())
        };

        // Keys come from imports or from agents, and an installation needs only one of the two.
        let import = step_from_progress(&IMPORT, progress.import);
        let device = Step::new(
            &DEVICE,
            v1::SetupStep { configured: has_device, done: has_device && has_stored_key },
        );
        let has_keys = import.is_none() || device.is_none();

        let steps = [
            step_from_progress(
                &CERTIFICATE,
                progress.certificate.map(|step| v1::SetupStep { done, ..step }),
            ),
            step_from_progress(&login, progress.login),
            step_from_progress(&AUDITOR, progress.auditor),
            step_from_progress(&HELP_DESK, progress.help_desk),
            step_from_progress(&MAIL, progress.mail),
            step_from_progress(&BACKUPS, progress.backups),
            import.map(|step| step.optional_if(has_keys)),
            device.map(|step| step.optional_if(has_keys)),
            Step::new(&REHEARSAL, v1::SetupStep { configured: false, done: progress.rehearsed }),
        ];
        let checklist = Checklist {
            total: steps.len(),
            steps: steps.into_iter().flatten().collect(),
            has_two_administrators: progress.has_two_administrators,
            token: person.csrf_token.clone(),
        };

        let is_complete = checklist.steps.iter().all(|step| step.is_optional);
        if progress.dismissed || is_complete {
            return Ok(None);
        }

        Ok(Some(checklist))
    }
}

//! The user's end of the prompt channel.

use std::io;
use std::path::{Path, PathBuf};

use holdfast_client::console::{CliError, Exit};

use super::{Answer, MAX_TYPED_BYTES, Prompt, Reply, Response, UserRequest, socket_path};
use crate::platform;
use crate::service::control::{read_frame, write_frame};

/// Maximum size of a response, in bytes.
const MAX_RESPONSE_BYTES: usize = 512 * 1024;

/// A client of the running agent's prompt channel. Each request uses a new connection.
pub(crate) struct PromptClient(PathBuf);

impl PromptClient {
    pub(crate) fn new(control_socket: &Path) -> Self {
        Self(socket_path(control_socket))
    }

    /// Sends a request and returns the agent's reply.
    pub(crate) async fn send(
        &self,
        request: &UserRequest,
        answer: &Answer,
    ) -> Result<Reply, CliError> {
        let secrets = [&answer.secret, &answer.new_secret].into_iter().chain(&answer.more_secrets);
        if secrets.clone().any(|secret| secret.len() > MAX_TYPED_BYTES) {
            return Err(CliError::usage(format!("a secret has at most {MAX_TYPED_BYTES} bytes")));
        }

        let exchange = async {
            let mut stream = platform::connect_as_user(&self.0).await?;
            write_frame(&mut stream, &serde_json::to_vec(request)?).await?;
            for secret in secrets {
                write_frame(&mut stream, secret).await?;
            }
            write_frame(&mut stream, &[]).await?;

            let response = read_frame(&mut stream, MAX_RESPONSE_BYTES).await?;
            Ok::<Response, io::Error>(serde_json::from_slice(&response)?)
        };

        let response = exchange.await.map_err(|error| {
            let socket = self.0.display();
            let start = platform::START_COMMAND;
            let problem = format!(
                "the agent does not answer at {socket} ({error}): it must be running ({start}), \
                 and it does not answer system accounts"
            );
            CliError::new(Exit::Unavailable, problem)
        })?;

        response.map_err(|(exit, problem)| CliError::new(Exit::from_code(exit), problem))
    }

    /// Returns the prompts as of the agent's last round, which costs the agent no work.
    pub(crate) async fn listed(&self) -> Result<Vec<Prompt>, CliError> {
        self.fetch_prompts(&UserRequest::List).await
    }

    /// Returns the prompts that may be shown now.
    pub(crate) async fn current(&self) -> Result<Vec<Prompt>, CliError> {
        self.fetch_prompts(&UserRequest::Refresh).await
    }

    async fn fetch_prompts(&self, request: &UserRequest) -> Result<Vec<Prompt>, CliError> {
        match self.send(request, &Answer::default()).await? {
            Reply::Prompts(prompts) => Ok(prompts),
            _ => Err(unexpected_reply()),
        }
    }
}

/// Returns the error for a reply that does not belong to the request.
pub(super) fn unexpected_reply() -> CliError {
    CliError::failed("the agent's reply does not fit the request: restart the agent")
}

//! The names that tables show beside identities. JSON has only the identities.

use holdfast_client::Client;
use holdfast_client::console::Format;
use holdfast_core::wording::{Wording, may_have_name};

use crate::Context;

impl Context {
    /// Returns a renderer with the names of these identities. If the names cannot be read, as from
    /// a server of an earlier release, the command's result is still shown without them.
    pub(crate) async fn wording(&self, client: &Client, identities: Vec<String>) -> Wording {
        if self.printer.format() == Format::Json {
            return Wording::default();
        }

        client.wording(identities).await.unwrap_or_else(|error| {
            self.printer.progress(format!("only identities are shown, without names: {error}"));
            Wording::default()
        })
    }

    /// Puts a name beside each identity in these fields of a result, unless JSON is printed.
    pub(crate) async fn add_names<'a>(
        &self,
        client: &Client,
        fields: impl IntoIterator<Item = &'a mut String>,
    ) {
        let fields: Vec<_> = fields.into_iter().filter(|field| may_have_name(field)).collect();
        let identities = fields.iter().map(|field| (**field).clone()).collect();
        let wording = self.wording(client, identities).await;

        for field in fields {
            if wording.names.contains_key(field.as_str()) {
                *field = wording.identity(field);
            }
        }
    }
}

//! Pagination of list calls.

use super::ClientError;

/// The number of items per page that the client requests in list calls.
pub(super) const PAGE_SIZE: u32 = 1000;

/// Fetches every page of a paginated listing and collects the items. `page` receives the previous
/// page's token, and returns its items and the next token, which is empty after the last page.
pub(super) async fn all<T, F: Future<Output = Result<(Vec<T>, String), ClientError>>>(
    page: impl Fn(String) -> F,
) -> Result<Vec<T>, ClientError> {
    let mut items = Vec::new();
    let mut token = String::new();
    loop {
        let (page_items, next_token) = page(token.clone()).await?;
        items.extend(page_items);

        if next_token.is_empty() {
            return Ok(items);
        }

        // A server that repeats a token would cause an infinite loop.
        if next_token == token {
            return Err(ClientError::BadResponse("the same page_token twice".to_owned()));
        }
        token = next_token;
    }
}

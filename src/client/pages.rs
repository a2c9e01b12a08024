//! Pagination of list calls.

use super::ClientError;

/// The page size that list calls request.
pub(super) const PAGE_SIZE: u32 = 1000;

/// Collects all items of a listing. `page` receives the previous page's token, and returns its
/// items and the next token.
pub(super) async fn all<T, F: Future<Output = Result<(Vec<T>, String), ClientError>>>(
    page: impl Fn(String) -> F,
) -> Result<Vec<T>, ClientError> {
    let (mut items, mut token) = (Vec::new(), String::new());
    loop {
        let (more, next) = page(token.clone()).await?;
        items.extend(more);
        if next.is_empty() {
            return Ok(items);
        }
        // A server that repeats a token would cause an infinite loop.
        if next == token {
            return Err(ClientError::BadResponse("the same page_token twice".to_owned()));
        }
        token = next;
    }
}

//! Limits the size of streamed responses, so that an untrusted server cannot exhaust the agent's memory.

/// The response exceeds the size limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the response exceeds {0} bytes")]
pub struct TooLarge(pub usize);

/// Appends `chunk` to a partial response.
///
/// # Errors
///
/// The response would exceed `limit` bytes. The rest need not be read.
pub fn extend(body: &mut Vec<u8>, chunk: &[u8], limit: usize) -> Result<(), TooLarge> {
    if chunk.len() > limit.saturating_sub(body.len()) {
        return Err(TooLarge(limit));
    }
    body.extend_from_slice(chunk);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_body_never_exceeds_size_limit() {
        let mut body = Vec::new();
        assert_eq!(extend(&mut body, b"ab", 3), Ok(()));
        assert_eq!(extend(&mut body, b"cd", 3), Err(TooLarge(3)));
        assert_eq!(extend(&mut body, b"c", 3), Ok(()));
        assert_eq!(extend(&mut body, b"", 3), Ok(()));
        assert_eq!(body, b"abc");
    }
}

//! Limits the size of streamed responses, so that an untrusted server cannot exhaust the agent's memory.

/// The response exceeds the size limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the response exceeds {0} bytes")]
pub struct TooLarge(pub usize);

/// Appends `piece` to a partial response.
///
/// # Errors
///
/// The response would exceed `largest` bytes. The rest need not be read.
pub fn extend(body: &mut Vec<u8>, piece: &[u8], largest: usize) -> Result<(), TooLarge> {
    if piece.len() > largest.saturating_sub(body.len()) {
        return Err(TooLarge(largest));
    }
    body.extend_from_slice(piece);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_grows_up_to_its_limit_and_no_further() {
        let mut body = Vec::new();
        assert_eq!(extend(&mut body, b"ab", 3), Ok(()));
        assert_eq!(extend(&mut body, b"cd", 3), Err(TooLarge(3)));
        assert_eq!(extend(&mut body, b"c", 3), Ok(()));
        assert_eq!(extend(&mut body, b"", 3), Ok(()));
        assert_eq!(body, b"abc");
    }
}

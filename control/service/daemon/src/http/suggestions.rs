//! The names that a user may have meant.

use velo_order::Order as _;

const MAX_SUGGESTIONS: usize = 3;
/// The edit distance of a tag or a path below the typed name. It ranks after one wrong letter.
const BELOW_DISTANCE: usize = 2;

/// Returns the candidates that differ from `typed` in case or by a few letters, or that continue it with a tag or a
/// path. The nearest is first.
pub(super) fn similar<T>(typed: &str, candidates: Vec<T>, name: impl Fn(&T) -> &str) -> Vec<T> {
    let typed = typed.to_lowercase();
    let max_edits = (typed.len() / 4).min(2);
    let distance = |candidate: &T| {
        let name = name(candidate).to_lowercase();
        if name.strip_prefix(&typed).is_some_and(|rest| rest.starts_with([':', '/'])) {
            return Some(BELOW_DISTANCE);
        }
        let untagged = name.split(':').next().filter(|_| !typed.contains(':'));
        let forms = untagged.into_iter().chain([name.as_str()]);
        let comparable = forms.filter(|form| form.len().abs_diff(typed.len()) <= max_edits);
        comparable.map(|form| strsim::osa_distance(&typed, form)).min().filter(|edits| *edits <= max_edits)
    };
    let mut ranked: Vec<(usize, T)> =
        candidates.into_iter().filter_map(|candidate| Some((distance(&candidate)?, candidate))).collect();
    ranked.order_by_key(|(distance, _)| *distance);
    ranked.into_iter().take(MAX_SUGGESTIONS).map(|(_, candidate)| candidate).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn near_names_are_suggested_and_others_are_not() {
        let names = vec!["ab", "models/llama-2:prod", "models/llama-3:prod", "vm/web"];
        let suggest = |typed| similar(typed, names.clone(), |name| name);
        assert_eq!(suggest("models/lama-3:prod"), [names[2], names[1]]);
        assert_eq!(suggest("Models/Llama-2:prod"), [names[1], names[2]]);
        assert_eq!(suggest("vm/wbe"), ["vm/web"]);
        assert_eq!(suggest("vm"), ["vm/web"]);
        assert_eq!(suggest("modles/llama-3").first(), Some(&names[2]));
        assert!(suggest("ax").is_empty() && suggest("models/mistral:prod").is_empty());
    }
}

//! Kubernetes' notation for amounts, such as `250m` or `1.5Gi`.

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

/// The amount; `None` if the notation is invalid.
pub fn parse(Quantity(text): &Quantity) -> Option<f64> {
    let number = text.trim_end_matches(char::is_alphabetic);
    let power = |prefixes: &str, prefix| (1..).zip(prefixes.chars()).find(|it| it.1 == prefix).map(|it| it.0);
    let factor = match Vec::from_iter(text[number.len()..].chars())[..] {
        [] => 1.0,
        [prefix, 'i'] => 1024_f64.powi(power("KMGTPE", prefix)?),
        [prefix] => 1000_f64.powi(power("kMGTPE", prefix).or(power("mun", prefix).map(|power: i32| -power))?),
        _ => return None,
    };
    Some(number.parse::<f64>().ok()? * factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_notations_are_read() {
        let amounts = ["3", "250m", "2k", "1.5Ki", "1Gi", "1e3", "1E", "1K", "Gi", ""];
        let expected = [3.0, 0.25, 2e3, 1536.0, 1_073_741_824.0, 1e3, 1e18].map(Some).into_iter().chain([None; 3]);
        assert_eq!(amounts.map(|text| parse(&Quantity(text.to_owned()))).to_vec(), Vec::from_iter(expected));
    }
}

use super::*;

#[test]
fn each_status_has_its_kind() {
    for (codes, kind) in [
        (&[401, 403][..], Kind::PermissionDenied),
        (&[400, 404, 413, 422], Kind::InvalidConfig),
        (&[408, 504], Kind::Timeout),
        (&[409, 410, 429, 500, 502, 503], Kind::Unavailable),
        (&[302, 405], Kind::Unexpected),
    ] {
        for &code in codes {
            let error = from_status("update leases", code, &"a page\n".repeat(1000));
            let text = error.to_string();
            assert_eq!(error.kind(), kind, "{text}");
            assert!(
                text.contains("cannot update leases") && text.len() < 800 && !text.contains('\n'),
                "{text}"
            );
        }
    }
}

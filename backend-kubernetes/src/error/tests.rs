use super::*;

#[test]
fn each_status_has_its_kind() {
    for (codes, kind) in [
        (&[401, 403][..], ErrorKind::PermissionDenied),
        (&[400, 404, 413, 422], ErrorKind::InvalidConfig),
        (&[408, 504], ErrorKind::Timeout),
        (&[409, 410, 429, 500, 502, 503], ErrorKind::Unavailable),
        (&[302, 405], ErrorKind::Unexpected),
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

#[test]
fn an_untrusted_certificate_is_named_with_either_library_for_tls() {
    for cause in [
        "invalid peer certificate: UnknownIssuer",
        "error:0A000086:SSL routines:tls_post_process_server_certificate:certificate verify failed",
    ] {
        let error = Failure::NoResponse(cause.into()).during("get leases");
        assert!(error.to_string().contains("is not trusted"), "{error}");
    }
}

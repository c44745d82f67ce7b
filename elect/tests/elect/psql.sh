# Creates the certificates and the home directories for psql.rs, in the current directory. $1 becomes the server's.
set -eu
umask 077
key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
self_signed() { openssl req -new -x509 $3 -out "$1.pem" -keyout "$1.key" -subj "/CN=$2"; }
# Without extensions, OpenSSL before 3.2 creates version 1.
signed() {
    openssl req -new $key -keyout "$1.key" -subj "/CN=$2" -out request
    if [ -n "$4" ]; then echo "$4" > extensions; extensions='-extfile extensions'; else extensions=; fi
    openssl x509 -req -in request -CA "$3.pem" -CAkey "$3.key" -CAcreateserial -days "${5:-1}" -out "$1.pem" $extensions
}
# Two authorities with one name.
self_signed ca authority "$key"
self_signed foreign authority "$key"
openssl x509 -in ca.pem -signkey ca.key -days -1 -out expired-ca.pem
cat expired-ca.pem ca.pem > renewed-ca.pem
signed client certified ca ''
chmod 600 client.key
case $1 in
    named) signed server common.test ca 'subjectAltName=DNS:localhost,DNS:*.db.test,IP:127.0.0.1' ;;
    self-signed) self_signed server localhost '-newkey rsa:2048 -nodes' ;;
    version-1) signed server localhost ca '' ;;
    expired) signed server localhost ca '' -1 ;;
esac

mkdir -p trusting/.postgresql distrusting/.postgresql certified/.postgresql known careless system
cp ca.pem trusting/.postgresql/root.crt
cp foreign.pem distrusting/.postgresql/root.crt
cp client.pem certified/.postgresql/postgresql.crt
cp client.key certified/.postgresql/postgresql.key
cat > known/.pgpass <<END
# 127.0.0.1:*:*:app:wrong
127.0.0.1:1:*:app:wrong
127.0.0.1:*:other:app:wrong
127.0.0.1:*:shop:app:se\\:cret
*:*:*:*:wrong
END
cp known/.pgpass careless/.pgpass
chmod 644 careless/.pgpass
cat > known/.pg_service.conf <<END
[other]
dbname=other
[shop]
# A comment.
host=127.0.0.1
user=app
dbname=shop
sslmode=disable
[broken]
database=shop
END
cp known/.pg_service.conf system/pg_service.conf

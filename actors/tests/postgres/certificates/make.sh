#!/bin/sh
# Makes the certificates of the tests, as PostgreSQL's manual tells its readers to (19.9.5), with elliptic keys and a
# long life. OpenSSL up to 3.1 makes certificates of version 1 where no extension is asked for; later ones do not.
set -eu
cd "$(dirname "$0")"
rm -f ./*.crt ./*.key ./*.crl
key() { openssl genpkey -quiet -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$1.key" 2>/dev/null ||
    openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$1.key"; }
days='-days 36500'
authority='basicConstraints=critical,CA:TRUE'

signed() { # name, subject, signer, extension or nothing
    [ -f "$1.key" ] || key "$1"
    openssl req -new -key "$1.key" -subj "/CN=$2" -out request
    if [ -n "${4:-}" ]; then
        echo "$4" >extensions
        openssl x509 -req -in request $days -CA "$3.crt" -CAkey "$3.key" -CAcreateserial -extfile extensions -out "$1.crt"
    else
        openssl x509 -req -in request $days -CA "$3.crt" -CAkey "$3.key" -CAcreateserial -out "$1.crt"
    fi
}

# An authority, one below it, and servers without extensions.
key root
openssl req -new -x509 -key root.key $days -subj /CN=root.example.com -addext "$authority" -out root.crt 2>/dev/null
signed middle middle.example.com root "$authority"
signed server db.example.com root
cp server.key below.key
signed below db.example.com middle
cat middle.crt >>below.crt
# Somebody who was signed, but is no authority, signs another.
signed stranger stranger.example.com root
cp server.key forged.key
signed forged db.example.com stranger
cat stranger.crt >>forged.crt
# An authority of version 1.
key old
openssl req -new -key old.key -subj /CN=old.example.com -out request
openssl x509 -req -in request $days -signkey old.key -out old.crt
cp server.key of_old.key
signed of_old db.example.com old
# The manual's first recipe: a server that signs itself.
openssl req -new -x509 -key server.key $days -subj /CN=db.example.com -out alone.crt
# A CA that may sign only for another domain.
key constrained
openssl req -new -x509 -key constrained.key $days -subj /CN=constrained.example.org \
    -addext 'nameConstraints=critical,permitted;DNS:example.org' -out constrained.crt
signed of_constrained db.example.com constrained
rm constrained.key of_constrained.key
# Somebody who logs in by certificate; the key with and without a password.
signed client postgres root
openssl pkcs8 -topk8 -in client.key -passout pass:geheim -out client_locked.key
rm -f request extensions ./*.srl root.key middle.key old.key stranger.key below.key forged.key of_old.key stranger.crt middle.crt

#!/bin/sh
# Creates the test certificates as in PostgreSQL's manual (19.9.5), with elliptic curve keys and a long validity.
# It needs OpenSSL 3.1 or earlier, which creates a version 1 certificate if no extension is requested.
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

# A root CA, an intermediate CA, and servers without extensions.
key root
openssl req -new -x509 -key root.key $days -subj /CN=root.example.com -addext "$authority" -out root.crt 2>/dev/null
signed middle middle.example.com root "$authority"
signed server db.example.com root
cp server.key below.key
signed below db.example.com middle
cat middle.crt >>below.crt
# A certificate that is not a CA signs another.
signed leaf leaf.example.com root
cp server.key forged.key
signed forged db.example.com leaf
cat leaf.crt >>forged.crt
# A version 1 CA.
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
# Servers below an intermediate CA that may sign certificates, and below one that may sign only revocation lists.
key usage_root
openssl req -new -x509 -key usage_root.key $days -subj /CN=usage-root -out usage_root.crt
for usage in cert:keyCertSign crl:cRLSign; do
    signed signer "${usage#*:}" usage_root "$(printf '%s\nkeyUsage=critical,%s' "$authority" "${usage#*:}")"
    signed "below_${usage%:*}_signer" db.example.com signer
    cat signer.crt >>"below_${usage%:*}_signer.crt"
done
rm usage_root.key signer.key signer.crt below_*_signer.key
# A client certificate, and its key with and without a password.
signed client postgres root
openssl pkcs8 -topk8 -in client.key -passout pass:geheim -out client_locked.key
rm -f request extensions ./*.srl root.key middle.key old.key leaf.key below.key forged.key of_old.key leaf.crt middle.crt

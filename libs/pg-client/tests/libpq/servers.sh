# Creates certificates as PostgreSQL's manual shows, and three data directories. $1 is the binary directory.
set -eu
umask 077
printf 'basicConstraints = critical, CA:true\n' >ca.ext
request() { openssl req -new -nodes -out "$1.csr" -keyout "$1.key" -subj "/CN=$2"; }
for name in root other; do
  request $name root.test
  openssl x509 -req -in $name.csr -days 2 -extfile ca.ext -signkey $name.key -out $name.crt
done
request intermediate intermediate.test
openssl x509 -req -in intermediate.csr -days 2 -extfile ca.ext -CA root.crt -CAkey root.key -CAcreateserial -out intermediate.crt
request server db.test
openssl x509 -req -in server.csr -text -days 2 -CA intermediate.crt -CAkey intermediate.key -CAcreateserial -out server.crt
cat intermediate.crt >>server.crt
request client by_cert
openssl x509 -req -in client.csr -text -days 2 -CA root.crt -CAkey root.key -CAcreateserial -out client.crt
openssl pkcs8 -topk8 -in client.key -passout pass:phrase -out aes.key
openssl pkcs8 -topk8 -v2 des3 -in client.key -passout pass:phrase -out des.key

"$1/initdb" -U postgres -A trust -N --locale=C -D primary
"$1/postgres" --single -F -D primary postgres <<'SQL'
CREATE ROLE by_cert LOGIN; CREATE ROLE only_tls LOGIN; CREATE ROLE no_tls LOGIN
CREATE ROLE by_scram LOGIN PASSWORD 'p'; CREATE ROLE by_password LOGIN PASSWORD 'p'
SET password_encryption = md5; CREATE ROLE by_md5 LOGIN PASSWORD 'p'
SQL
cat >primary/pg_hba.conf <<'HBA'
host all postgres all trust
host all by_scram all scram-sha-256
host all by_md5 all md5
host all by_password all password
hostssl all by_cert all cert
hostssl all only_tls all trust
hostnossl all no_tls all trust
HBA
cp -a primary standby
touch standby/standby.signal
cp server.crt server.key root.crt primary
printf "ssl = on\nssl_ca_file = 'root.crt'\n" >>primary/postgresql.conf
cp -a primary p521
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-521 -nodes -subj /CN=db.test -keyout p521/server.key -out p521/server.crt

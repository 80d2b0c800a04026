# The values of the chart for nodes.yaml. The operator makes the Secrets …-app and …-ca. The URL in the first leads to
# the current primary.
cluster: example

gateway:
  accessSecret: pgquorum-access

nodes:
  - name: n1
    zone: z1
    urlSecret: { name: n1-app, key: uri }
    urlSuffix: ?sslmode=verify-full&sslrootcert=/etc/pgquorum/nodes/n1/ca.crt
    caSecret: { name: n1-ca, key: ca.crt }
  - name: n2
    zone: z2
    urlSecret: { name: n2-app, key: uri }
    urlSuffix: ?sslmode=verify-full&sslrootcert=/etc/pgquorum/nodes/n2/ca.crt
    caSecret: { name: n2-ca, key: ca.crt }
  - name: n3
    zone: z3
    urlSecret: { name: n3-app, key: uri }
    urlSuffix: ?sslmode=verify-full&sslrootcert=/etc/pgquorum/nodes/n3/ca.crt
    caSecret: { name: n3-ca, key: ca.crt }

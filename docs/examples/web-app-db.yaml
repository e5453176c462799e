# A database, an application and a web server in a network of their own. Port 8080 of every host leads to the web server.
environment: shop

images:
  debian-12: {}

networks:
  shop: {}

defaults:
  vcpus: 1
  memory_mb: 1GiB
  labels: {app: shop}
  disks:
    root: {image: debian-12, size_mb: 10GiB}
  nics:
    net0: {named: shop}

vms:
  shop-db:
    memory_mb: 2GiB
    disks:
      data: {size_mb: 20GiB}
    scripts:
      postgres:
        run: |
          set -e
          cloud-init status --wait || true # It installs packages, too.
          export DEBIAN_FRONTEND=noninteractive
          apt-get update
          apt-get install -y postgresql
          echo "listen_addresses = '*'" > /etc/postgresql/15/main/conf.d/listen.conf
          systemctl restart postgresql
        check: systemctl is-active postgresql && test -e /etc/postgresql/15/main/conf.d/listen.conf
        timeout_s: 1800 # Slow hosts need more than the usual 10 minutes.

  shop-app:
    depends_on: [shop-db]
    scripts:
      app:
        run: |
          set -e
          cloud-init status --wait || true # It installs packages, too.
          export DEBIAN_FRONTEND=noninteractive
          apt-get update
          apt-get install -y python3 postgresql-client
          mkdir -p /srv/app
          echo 'Hello from the shop' > /srv/app/index.html
          cat > /etc/systemd/system/app.service <<'UNIT'
          [Service]
          ExecStart=/usr/bin/python3 -m http.server 8000 --directory /srv/app
          DynamicUser=yes
          [Install]
          WantedBy=multi-user.target
          UNIT
          systemctl daemon-reload
          systemctl enable --now app
        check: systemctl is-active app

  shop-web:
    depends_on: [shop-app]
    exposed_ports:
      - {port: 8080, guest_port: 80}
    scripts:
      nginx:
        run: |
          set -e
          cloud-init status --wait || true # It installs packages, too.
          export DEBIAN_FRONTEND=noninteractive
          apt-get update
          apt-get install -y nginx
          cat > /etc/nginx/sites-available/default <<'SITE'
          server {
            listen 80;
            location / { proxy_pass http://shop-app:8000; }
          }
          SITE
          systemctl reload nginx
        check: systemctl is-active nginx && grep -q shop-app /etc/nginx/sites-available/default

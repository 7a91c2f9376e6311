# docker build -f deploy/Dockerfile -t corfu-log .
FROM python:3.13-slim

COPY . /usr/src/corfu-log
RUN pip install --no-cache-dir "/usr/src/corfu-log[compression,console,kafka]" \
    && install -m 755 /usr/src/corfu-log/deploy/bootstrap.sh /usr/local/bin/corfu-bootstrap \
    && rm -rf /usr/src/corfu-log \
    && groupadd --gid 10001 corfu \
    && useradd --uid 10001 --gid corfu --no-create-home corfu \
    && install -d -o corfu -g corfu /data

ENV PYTHONUNBUFFERED=1
USER corfu
VOLUME /data
STOPSIGNAL SIGTERM
CMD ["corfu", "--help"]

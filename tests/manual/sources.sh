# shellcheck shell=bash
# The servers behind the URLs of the pages, for tests/manual/commands. Each has other content, so a check shows which one was read.
# shellcheck disable=SC2154 # tests/manual/commands sets $scratch.

commit=1111111111111111111111111111111111111111

# Writes a model with random weights.
model() { # folder
  mkdir -p "$1"
  echo '{}' > "$1/config.json"
  {
    printf '\x78\0\0\0\0\0\0\0%-120s' '{"layer":{"dtype":"U8","shape":[3000000],"data_offsets":[0,3000000]}}'
    head -c 3000000 /dev/urandom
  } > "$1/model.safetensors"
}

# nginx serves https://localhost/file.bin, and the repository org/model with the paths of the Hugging Face hub.
web_server() {
  local home=$scratch/web
  local about=$home/files/api/models/org/model file size entries=() names=()
  hub_model=$home/files/org/model/resolve/$commit web_file=$home/files/file.bin
  mkdir -p "$about"/{revision,tree}
  model "$hub_model"
  head -c 5000000 /dev/urandom > "$web_file"
  for file in "$hub_model"/*; do
    size=$(stat -c %s "$file")
    names+=("{\"rfilename\":\"${file##*/}\"}")
    entries+=("{\"type\":\"file\",\"path\":\"${file##*/}\",\"size\":$size,\"oid\":\"$(git hash-object "$file")\"")
    [[ $file != *.safetensors ]] || entries[-1]+=",\"lfs\":{\"oid\":\"$(sha256sum < "$file" | cut -c-64)\",\"size\":$size,\"pointerSize\":134}"
    entries[-1]+='}'
  done
  (
    IFS=,
    echo "[${entries[*]}]" > "$about/tree/$commit"
    echo "{\"id\":\"org/model\",\"sha\":\"$commit\",\"private\":false,\"siblings\":[${names[*]}]}" | tee "$about/revision/main" > "$about/revision/$commit"
  )
  certificate "$home" localhost
  cat > "$home/nginx.conf" << END
daemon off;
master_process off;
pid $home/pid;
events {}
http {
  access_log off;
  $(for file in client_body proxy fastcgi uwsgi scgi; do echo "${file}_temp_path $home/$file;"; done)
  server {
    listen 127.0.0.1:443 ssl;
    ssl_certificate $home/server.crt;
    ssl_certificate_key $home/server.key;
    root $home/files;
  }
}
END
  nginx -e stderr -c "$home/nginx.conf" 2> "$home/log" &
  servers+=($!)
  export SSL_CERT_FILE=$home/ca.crt HF_ENDPOINT=https://localhost
  await_from $! "$home/log" 120 curl --fail --head --cacert "$SSL_CERT_FILE" https://localhost/file.bin
}

# moto serves s3://bucket/llama-3 and s3://bucket/object.bin.
s3_server() {
  local file
  bucket=$scratch/bucket
  model "$bucket/llama-3"
  head -c 2000000 /dev/urandom > "$bucket/object.bin"
  moto_server -H 127.0.0.1 -p 9000 > "$scratch/moto.log" 2>&1 &
  servers+=($!)
  await_from $! "$scratch/moto.log" 120 curl --fail --request PUT http://127.0.0.1:9000/bucket
  for file in "$bucket"/llama-3/* "$bucket/object.bin"; do
    curl --silent --fail --upload-file "$file" "http://127.0.0.1:9000/bucket/${file#"$bucket/"}"
  done
}

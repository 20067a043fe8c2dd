# This action has not been run on GitHub.
name: Toolchains
description: Installs the toolchains other than Rust, because Debian 12's are too old.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        prefix=$RUNNER_TEMP/toolchains
        micromamba create --yes --quiet --prefix "$prefix" --channel conda-forge \
          openjdk=25 nodejs=26 cmake=4.4 gcc=16 gxx=16 "python=$(cat .python-version)"

        # Only these programs go on the PATH, so that the others do not hide Debian's.
        mkdir "$prefix/selected"
        for program in java javac jar node npm python3 cmake; do
          ln -s "$prefix/bin/$program" "$prefix/selected/"
        done
        # The compilers use Debian's headers and libraries.
        for program in cc c++ gcc g++; do
          printf '#!/bin/sh\nexec "%s" --sysroot=/ "$@"\n' "$prefix/bin/$program" >"$prefix/selected/$program"
          chmod +x "$prefix/selected/$program"
        done

        # conda-forge has no Maven 3.10.
        maven=3.10.3
        curl --fail --silent --show-error --output "$prefix/maven.tar.gz" \
          "https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/$maven/apache-maven-$maven-bin.tar.gz"
        tar --extract --file "$prefix/maven.tar.gz" --directory "$prefix"
        ln -s "$prefix/apache-maven-$maven/bin/mvn" "$prefix/selected/"

        echo "$prefix/selected" >>"$GITHUB_PATH"

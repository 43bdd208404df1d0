#!/bin/sh
# Prints the path of an installed Chromium or Chrome, or exits with 1.
for program in chromium-headless-shell chromium google-chrome google-chrome-stable chromium-browser \
    "/Applications/Chromium.app/Contents/MacOS/Chromium" \
    "/Applications/Google Chrome.app/Contents/MacOS/Google Chrome"; do
    command -v "$program" && exit 0
done
exit 1
